# A job on two hosts that trains for gateway.yaml. No real cluster has run these manifests.
# Its image has Python 3.14, torch, transformers, cluster_job.py and peers/cluster/. The claim `text` is your own.
#
# This policy backs the isolation level "site", but only if the cluster's network plugin enforces policies.
# It does not cover a second network, such as InfiniBand.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: tapestry-job}
spec:
  podSelector: {matchLabels: {app: tapestry-job}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: tapestry-job}}}]
  egress:
    - to: [{podSelector: {matchLabels: {app: tapestry-job}}}]
    # Ranks find the first one by name. A resolver that forwards outside names is a way out: turn that off for them.
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}]
---
apiVersion: v1
kind: Service
metadata: {name: tapestry-job}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: tapestry-job}
---
apiVersion: batch/v1
kind: Job
metadata: {name: tapestry-job}
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 20 # when one pod fails, all fail and start again
  template:
    metadata: {labels: {app: tapestry-job}}
    spec:
      subdomain: tapestry-job
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext: {runAsUser: 31337, runAsGroup: 31337}
      containers:
        - name: job
          image: your-training-image
          command:
            - torchrun
            - --nnodes=2
            - --nproc-per-node=gpu
            - --node-rank=$(JOB_COMPLETION_INDEX)
            - --master-addr=tapestry-job-0.tapestry-job
          args: [cluster_job.py, /cluster, --config, /cluster/model/config.json, --text, /text]
          env: [{name: USER, value: tapestry}, {name: HOME, value: /tmp}] # the image may not know this user
          resources: {limits: {nvidia.com/gpu: 8}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: folder, mountPath: /cluster}
            - {name: text, mountPath: /text, readOnly: true}
            - {name: memory, mountPath: /dev/shm}
      volumes:
        - {name: folder, persistentVolumeClaim: {claimName: tapestry-folder}}
        - {name: text, persistentVolumeClaim: {claimName: text}}
        - {name: memory, emptyDir: {medium: Memory}}
