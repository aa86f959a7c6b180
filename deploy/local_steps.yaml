# Runs an unchanged fine-tuning command with local steps, with JobSet and the image that deploy/Dockerfile builds:
#
#   kubectl create secret generic gradkv --from-literal=secret=$(openssl rand -hex 32)
#   kubectl apply -f deploy/local_steps.yaml
#
# It needs a ReadWriteMany claim named gradkv, which holds sft.yaml and train.txt, and gets the checkpoints and the result.
# If the claim is a bucket of GKE's gcsfuse driver, add KVSTORE_CHECKPOINT_UPLOAD_RATE=0 to `env`, or checkpoints are rare.
# For more machines change parallelism, completions and NODES. Without GPUs, delete `resources`.
# When a pod fails, all pods restart and the job resumes, at most ten times.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: finetune
spec:
  failurePolicy:
    maxRestarts: 10
  replicatedJobs:
    - name: node
      template:
        spec:
          parallelism: 2
          completions: 2
          completionMode: Indexed
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120
              volumes:
                - name: work
                  persistentVolumeClaim: {claimName: gradkv}
                - name: shm # for NCCL and a DataLoader's workers: the default has only 64 MB
                  emptyDir: {medium: Memory}
              containers:
                - name: node
                  image: gradkv
                  imagePullPolicy: IfNotPresent
                  args: [trl, sft, --config, sft.yaml]
                  command:
                    - bash
                    - -c
                    - |
                      if [[ $JOB_COMPLETION_INDEX == 0 ]]; then
                        let others=NODES-1
                        exec gradkv launch --local-steps -n "$NODES" --remote-workers "$others" --host "$FIRST" \
                          --no-token --checkpoint-dir saved -- "$@"
                      fi
                      exec gradkv join "$FIRST" -- "$@"
                    - node
                  workingDir: /job
                  volumeMounts:
                    - {name: work, mountPath: /job}
                    - {name: shm, mountPath: /dev/shm}
                  resources:
                    limits: {nvidia.com/gpu: "1"}
                  env:
                    - {name: NODES, value: "2"}
                    - name: JOBSET
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}
                    - {name: FIRST, value: "$(JOBSET)-node-0-0.$(JOBSET):9091"}
                    - name: KVSTORE_SECRET
                      valueFrom:
                        secretKeyRef: {name: gradkv, key: secret}
