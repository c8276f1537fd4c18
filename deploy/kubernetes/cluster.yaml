# Three nodes with TLS. The secrets pyesdb-0 to pyesdb-2 hold the folders of `pyesdb cluster init`.
# The secrets pyesdb-3 and pyesdb-4 are optional, so that growing to five nodes restarts no pod.
apiVersion: v1
kind: Service
metadata:
  name: pyesdb
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes find each other before they are ready
  selector: {app: pyesdb}
  ports:
    - {name: clients, port: 2115}
    - {name: logs, port: 2116}
---
# For clients that take only one address. It lists only the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: pyesdb-ready
spec:
  selector: {app: pyesdb}
  ports:
    - {name: clients, port: 2115, targetPort: clients}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pyesdb
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: pyesdb}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pyesdb
spec:
  serviceName: pyesdb
  replicas: 3  # run `pyesdb cluster add` or `remove` before you change it
  podManagementPolicy: Parallel  # new nodes wait for each other
  # A rolling update would ignore a pod that is down, and stop the majority. Run restart-pods.sh.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: pyesdb}
  template:
    metadata:
      labels: {app: pyesdb}
    spec:
      terminationGracePeriodSeconds: 150
      automountServiceAccountToken: false
      enableServiceLinks: false  # their PYESDB_* variables would look like mistyped settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # By default, every mount would open all files to the group, which `pyesdb doctor` reports.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: {app: pyesdb}}
              topologyKey: kubernetes.io/hostname
      containers:
        - name: pyesdb
          image: registry.example.com/pyesdb
          command: [pyesdb, serve, --config, /etc/pyesdb/$(POD)/pyesdb.toml, --log, json]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: PYESDB_DATA_DIR, value: /data/node}
          ports:
            - {name: clients, containerPort: 2115}
            - {name: logs, containerPort: 2116}
          startupProbe:
            httpGet: {path: /health/live, port: clients, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /health/live, port: clients, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /health/ready, port: clients, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 6
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            # All pods have one template, so each mounts all folders and uses its own.
            - {name: pyesdb-0, mountPath: /etc/pyesdb/pyesdb-0, readOnly: true}
            - {name: pyesdb-1, mountPath: /etc/pyesdb/pyesdb-1, readOnly: true}
            - {name: pyesdb-2, mountPath: /etc/pyesdb/pyesdb-2, readOnly: true}
            - {name: pyesdb-3, mountPath: /etc/pyesdb/pyesdb-3, readOnly: true}
            - {name: pyesdb-4, mountPath: /etc/pyesdb/pyesdb-4, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: pyesdb-0, secret: {secretName: pyesdb-0, defaultMode: 0440}}
        - {name: pyesdb-1, secret: {secretName: pyesdb-1, defaultMode: 0440}}
        - {name: pyesdb-2, secret: {secretName: pyesdb-2, defaultMode: 0440}}
        - {name: pyesdb-3, secret: {secretName: pyesdb-3, defaultMode: 0440, optional: true}}
        - {name: pyesdb-4, secret: {secretName: pyesdb-4, defaultMode: 0440, optional: true}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]  # before Kubernetes 1.32, ReadWriteOncePod ignores fsGroup
        resources:
          requests: {storage: 50Gi}
