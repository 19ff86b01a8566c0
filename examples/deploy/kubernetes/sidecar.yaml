# A program with one directory, which is restored when its volume is empty, and backed up every second.
# It needs Kubernetes 1.29 or later, and two secrets:
#   nokv backup keygen shop.key && kubectl create secret generic shop-backup-key --from-file=key=shop.key
#   kubectl create secret generic shop-bucket --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shop}
spec:
  serviceName: shop
  replicas: 1
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: restore
          image: nokv
          imagePullPolicy: IfNotPresent
          args: [backup, restore, "s3://bucket/shop", --workdir, /var/lib/nokv, --source, shop, --if-missing,
                 --key-file, /keys/key]
          envFrom: &credentials [{secretRef: {name: shop-bucket}}]
          securityContext: &confined {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/nokv}
            - {name: key, mountPath: /keys, readOnly: true}
        # This policy makes it a sidecar, which stops after the program and so stores its last writes.
        - name: follow
          restartPolicy: Always
          image: nokv
          imagePullPolicy: IfNotPresent
          args: [backup, follow, "s3://bucket/shop", --db, /var/lib/nokv, --source, shop, --keep, 7d, --key-file, /keys/key,
                 --metrics-addr, "0.0.0.0:9155"]
          ports: [{name: backup-metrics, containerPort: 9155}]
          envFrom: *credentials
          securityContext: *confined
          volumeMounts:
            - {name: data, mountPath: /var/lib/nokv, readOnly: true}
            - {name: key, mountPath: /keys, readOnly: true}
      containers:
        - name: program  # Put your own here.
          image: nokv
          imagePullPolicy: IfNotPresent
          args: [redis, --db, /var/lib/nokv]
          securityContext: *confined
          volumeMounts: [{name: data, mountPath: /var/lib/nokv}]
      volumes: [{name: key, secret: {secretName: shop-backup-key, defaultMode: 0440}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
