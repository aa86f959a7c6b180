# A runtime for Kubeflow Trainer 2: the job of jobset.yaml, with its size set by each TrainJob. An administrator runs
#
#   kubectl apply -f deploy/kubeflow.yaml
#
# and users refer to it: runtimeRef: {name: gradkv}, trainer: {numNodes: 8, command: [torchrun, train.py]}
# Their namespace needs the secret that jobset.yaml describes. Each node has one GPU,
# unless the TrainJob sets resourcesPerNode.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: gradkv
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 2
    torch: {}
  template:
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
