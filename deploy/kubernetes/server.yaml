# One server without TLS. Its first start writes an administrator's token to /data/admin.token.
apiVersion: v1
kind: Service
metadata:
  name: pyesdb
spec:
  selector: {app: pyesdb}
  ports:
    - {name: clients, port: 2115, targetPort: clients}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pyesdb
spec:
  serviceName: pyesdb
  replicas: 1  # more replicas would be separate databases
  selector:
    matchLabels: {app: pyesdb}
  template:
    metadata:
      labels: {app: pyesdb}
    spec:
      terminationGracePeriodSeconds: 90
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
      containers:
        - name: pyesdb
          image: registry.example.com/pyesdb
          # env:
          #   - {name: PYESDB_PROCESSES, value: "4"}  # to use four cores; raise `resources` too
          #   # Continuous backup, and the restore after a lost volume. Add the bucket's credentials.
          #   - {name: PYESDB_BACKUP_TO, value: "s3://bucket/shop"}
          ports:
            - {name: clients, containerPort: 2115}
          startupProbe:
            httpGet: {path: /health/live, port: clients}
            periodSeconds: 2
            failureThreshold: 43200  # a day, because the server listens only after a restore
          livenessProbe:
            httpGet: {path: /health/live, port: clients}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /health/ready, port: clients}
            timeoutSeconds: 6
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]  # before Kubernetes 1.32, ReadWriteOncePod ignores fsGroup
        resources:
          requests: {storage: 50Gi}
