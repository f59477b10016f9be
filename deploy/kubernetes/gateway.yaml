# A cluster's gateway, and the volume that it shares with job.yaml. No real cluster has run these manifests.
# Name your image (deploy/container), and take the sizes from `tapestry doctor --config`. Then:
#
#     kubectl create secret generic tapestry --from-literal=invite=INVITE
#     kubectl create configmap tapestry-policy --from-file=policy.toml
#     kubectl apply -f deploy/kubernetes
#
# With a member's invitation, add --fingerprint to the arguments. Delete the StatefulSet when the run has ended.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: tapestry-folder}
spec:
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 100Gi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: tapestry-gateway}
spec:
  replicas: 1
  serviceName: tapestry-gateway
  selector: {matchLabels: {app: tapestry-gateway}}
  template:
    metadata: {labels: {app: tapestry-gateway}}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 900 # a voter hands its vote over
      securityContext:
        runAsUser: 31337
        runAsGroup: 31337
        fsGroup: 31337
        fsGroupChangePolicy: OnRootMismatch # otherwise each start would open the keys to the group
      containers:
        - name: gateway
          image: tapestry
          args: [join, $(INVITE), --verbose, --cluster, /cluster, --data, /data, --state, /state/peer]
          env:
            - {name: INVITE, valueFrom: {secretKeyRef: {name: tapestry, key: invite}}}
          resources: {requests: {cpu: "8"}, limits: {memory: 96Gi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: folder, mountPath: /cluster}
            - {name: policy, mountPath: /data, readOnly: true}
            - {name: state, mountPath: /state}
      volumes:
        - {name: folder, persistentVolumeClaim: {claimName: tapestry-folder}}
        - {name: policy, configMap: {name: tapestry-policy}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 500Gi}}
