# Trains on two machines with JobSet (https://jobset.sigs.k8s.io), with the image that deploy/Dockerfile builds:
#
#   kubectl create secret generic gradkv --from-literal=secret=$(openssl rand -hex 32)
#   kubectl apply -f deploy/jobset.yaml
#
# For more machines change parallelism, completions and PET_NNODES; for several workers on each, PET_NPROC_PER_NODE and
# nvidia.com/gpu. Without GPUs, delete `resources`. When a pod fails, all pods restart, at most three times.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: gradkv
spec:
  failurePolicy:
    maxRestarts: 3
  replicatedJobs:
    - name: node
      template:
        metadata:
          labels:
            trainer.kubeflow.org/trainjob-ancestor-step: trainer
        spec:
          parallelism: 2
          completions: 2
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              volumes:
                - name: shm # for NCCL and a DataLoader's workers: the default has only 64 MB
                  emptyDir: {medium: Memory}
              containers:
                - name: node
                  image: gradkv
                  imagePullPolicy: IfNotPresent
                  command: [torchrun, local_steps.py]
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
                  resources:
                    limits: {nvidia.com/gpu: "1"}
                  env:
                    - {name: PET_NNODES, value: "2"}
                    - {name: PET_NPROC_PER_NODE, value: "1"}
                    - name: PET_NODE_RANK
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
                    - name: JOBSET
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}
                    - {name: PET_MASTER_ADDR, value: $(JOBSET)-node-0-0.$(JOBSET)}
                    - {name: PET_MASTER_PORT, value: "29400"}
                    - name: KVSTORE_SECRET
                      valueFrom:
                        secretKeyRef: {name: gradkv, key: secret}
