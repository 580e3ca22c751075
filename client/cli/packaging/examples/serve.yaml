# Serves the champion of the model that train.yaml publishes, and follows that alias. docs/operating/jobs.md has the set-up.
# For an MLflow model, use an image with `weft` and MLflow, and leave out --ready and all from `--` on.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: forecast
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: forecast
spec:
  selector: { app: forecast }
  ports:
    - port: 8000
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: forecast
spec:
  selector:
    matchLabels: { app: forecast }
  template:
    metadata:
      labels: { app: forecast }
    spec:
      serviceAccountName: forecast
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # A sidecar, which keeps the credential in the shared home directory renewed.
        - name: login
          image: localhost/weft:0.2.2
          restartPolicy: Always
          args:
            - login
            - https://weft-gateway.weft.svc:7490
            - --ca-cert=/run/weft/ca.crt
            - --token-file=/run/weft/token
            - --foreground
          startupProbe:
            exec: { command: [weft, user, whoami] }
            periodSeconds: 3
            timeoutSeconds: 20
            failureThreshold: 100
          securityContext: &restricted
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: weft, mountPath: /run/weft }
            - { name: home, mountPath: /tmp }
      containers:
        - name: serve
          image: localhost/weft:0.2.2
          # Whoever reaches the service may call it. A service user cannot check keys, so for --require-key or a model
          # under a strict policy, add --tls-cert and replace the sidecar with a credential of the role `gateway`.
          args:
            - model
            - serve
            - /models/forecast
            - --route=champion
            - --listen=0.0.0.0:8000
            - --allow-plaintext
            - --ready=/forecast.json
            - --
            - httpd
            - -f
            - -p
            - 127.0.0.1:{port}
            - -h
            - "{dir}"
          readinessProbe:
            httpGet: { path: /.weft/health, port: 8000 }
            timeoutSeconds: 5
          securityContext: *restricted
          volumeMounts:
            - { name: home, mountPath: /tmp }
      volumes:
        - name: home
          emptyDir: {}
        - name: weft
          projected:
            sources:
              - serviceAccountToken: { audience: weft, path: token }
              - configMap: { name: weft-ca }
