# Three meta-roots, two coordinators, three stores, two Redis gateways and two gRPC servers.
# docs/guide/deployment.md explains them.
# They need three nodes. To try them on a single node: sed '/^ *affinity:/,/labelSelector:/d' cluster.yaml | kubectl apply -f -
# The pods talk in plain text, so the network plugin must enforce the NetworkPolicy.
apiVersion: v1
kind: Service
metadata: {name: nokv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # A member becomes ready only after it has reached the others.
  selector: {app: nokv}
---
apiVersion: v1
kind: Service
metadata: {name: nokv-redis}
spec:
  selector: {app: nokv, role: redis}
  ports: [{name: redis, port: 6379}]
---
apiVersion: v1
kind: Service
metadata: {name: nokv-grpc}
spec:
  selector: {app: nokv, role: grpc}
  ports: [{name: grpc, port: 50051, appProtocol: kubernetes.io/h2c}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nokv}
spec:
  podSelector: {matchLabels: {app: nokv}}
  ingress:
    - from:
        - podSelector: {matchLabels: {app: nokv}}
        - podSelector: {matchLabels: {nokv-client: "true"}}
    - from: [{podSelector: {}}]  # Any pod of the namespace may log in to a Redis gateway, and read metrics.
      ports: [{port: 6379}, {port: 9160}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nokv-meta-root}
spec:
  serviceName: nokv
  replicas: 3
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: nokv, role: meta-root}}
  template:
    metadata: {labels: {app: nokv, role: meta-root}}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:  # Two of these pods on one node could be a majority.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: nokv, role: meta-root}}
      containers:
        - name: meta-root
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - meta-root
            - --node-id=$(NODE)
            - --addr=0.0.0.0:2380
            - --peer=1=nokv-meta-root-1.nokv:2380,2=nokv-meta-root-2.nokv:2380,3=nokv-meta-root-3.nokv:2380
            - --workdir=/var/lib/nokv/data
            - --metrics-addr=0.0.0.0:9160
            - --insecure-listen
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          startupProbe: {httpGet: {path: /healthz, port: 9160}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /healthz, port: 9160}, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: 9160}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/nokv}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nokv-meta-root}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: nokv, role: meta-root}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nokv-coordinator}
spec:
  serviceName: nokv
  replicas: 2
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: nokv, role: coordinator}}
  template:
    metadata: {labels: {app: nokv, role: coordinator}}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: nokv, role: coordinator}}
      containers:
        - name: coordinator
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - coordinator
            - --coordinator-id=coordinator-$(NODE)
            - --addr=0.0.0.0:2379
            - --advertise-addr=nokv-coordinator-$(NODE).nokv:2379
            - --root-peer=1=nokv-meta-root-1.nokv:2380,2=nokv-meta-root-2.nokv:2380,3=nokv-meta-root-3.nokv:2380
            - --replicas=3
            - --metrics-addr=0.0.0.0:9160
            - --insecure-listen
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          startupProbe: {httpGet: {path: /healthz, port: 9160}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /healthz, port: 9160}, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: 9160}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nokv-coordinator}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: nokv, role: coordinator}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nokv-store}
spec:
  serviceName: nokv
  replicas: 3
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: nokv, role: store}}
  template:
    metadata: {labels: {app: nokv, role: store}}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:  # Two of these pods on one node could be a majority.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: nokv, role: store}}
      containers:
        - name: store
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --store-id=$(NODE)
            - --addr=0.0.0.0:20160
            - --advertise-addr=nokv-store-$(NODE).nokv:20160
            - --coordinator-addr=nokv-coordinator-1.nokv:2379,nokv-coordinator-2.nokv:2379
            - --workdir=/var/lib/nokv/data
            - --metrics-addr=0.0.0.0:9160
            - --insecure-listen
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          startupProbe: {httpGet: {path: /healthz, port: 9160}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /healthz, port: 9160}, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: 9160}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 1Gi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/nokv}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nokv-store}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: nokv, role: store}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nokv-redis}
spec:
  serviceName: nokv
  replicas: 2
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: nokv, role: redis}}
  template:
    metadata: {labels: {app: nokv, role: redis}}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: nokv, role: redis}}
      containers:
        - name: redis
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - redis
            - --addr=0.0.0.0:6379  # `kubectl port-forward` connects to the pod's loopback address.
            - --announce-addr=$(POD_IP):6379
            - --db=nokv-coordinator-1.nokv:2379,nokv-coordinator-2.nokv:2379
            - --metrics-addr=0.0.0.0:9160
            - --insecure-listen
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NOKV_REDIS_PASSWORD
              valueFrom: {secretKeyRef: {name: nokv-redis, key: password}}
          startupProbe: {httpGet: {path: /healthz, port: 9160}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /healthz, port: 9160}, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: 9160}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nokv-redis}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: nokv, role: redis}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nokv-grpc}
spec:
  serviceName: nokv
  replicas: 2
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: nokv, role: grpc}}
  template:
    metadata: {labels: {app: nokv, role: grpc}}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false  # They would look like options, such as NOKV_REDIS_PORT.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: nokv, role: grpc}}
      containers:
        - name: grpc
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - grpc
            - --addr=0.0.0.0:50051
            - --db=nokv-coordinator-1.nokv:2379,nokv-coordinator-2.nokv:2379
            - --metrics-addr=0.0.0.0:9160
            - --insecure-listen
          # The Service needs a moment to stop sending new connections to a pod that ends.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          startupProbe: {httpGet: {path: /healthz, port: 9160}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /healthz, port: 9160}, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: 9160}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nokv-grpc}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: nokv, role: grpc}}}
---
# Gives the first region its other two replicas. The coordinators keep three from then on.
apiVersion: batch/v1
kind: Job
metadata: {name: nokv-expand}
spec:
  backoffLimit: 20
  template:
    metadata: {labels: {nokv-client: "true"}}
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
        - name: expand
          image: nokv
          imagePullPolicy: IfNotPresent
          args:
            - migrate
            - expand
            - --addr=nokv-store-1.nokv:20160
            - --target=2:201@nokv-store-2.nokv:20160
            - --target=3:301@nokv-store-3.nokv:20160
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
