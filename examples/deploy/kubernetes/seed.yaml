# Gives store 1 the first region. Apply this once, before cluster.yaml, and never to a cluster that has run.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-nokv-store-1}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 20Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: nokv-seed}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: seed
          image: nokv
          imagePullPolicy: IfNotPresent
          command: [sh, -ec]
          args:
            - |
              test -e /var/lib/nokv/data || python -c 'import nokv; nokv.open("/var/lib/nokv/data").close()'
              nokv migrate init --db /var/lib/nokv/data --store 1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/nokv}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data-nokv-store-1}}]
