# SPDX-License-Identifier: Apache-2.0
# Each pod joins a run as one island; see docs/guide/kubernetes.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: yeto-islands
spec:
  # Both are the number of islands, at most the run's --external-learners.
  parallelism: 2
  completions: 2
  backoffLimit: 20
  # Evictions do not count as failures, and a pod is replaced only once it has left the run.
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120
      securityContext: {runAsNonRoot: true, fsGroup: 1000}
      containers:
        - name: island
          image: registry.example/yeto
          # `yeto join` exits with 0 after SIGTERM, which would count as a completion.
          command:
            - bash
            - -c
            - trap 'kill $!; wait; exit 143' TERM; yeto "$@" & wait $!
            - yeto
          args: [join, "@/ticket/ticket", --name, $(POD_NAME), --workdir, /scratch/nodes]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: HF_HOME, value: /scratch/hub}
            - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: yeto-hub, key: token, optional: true}}}
          resources:
            requests: {cpu: 4, memory: 48Gi, ephemeral-storage: 100Gi}
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: ticket, mountPath: /ticket, readOnly: true}
            - {name: scratch, mountPath: /scratch}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: ticket, secret: {secretName: yeto-ticket}}
        - {name: scratch, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
