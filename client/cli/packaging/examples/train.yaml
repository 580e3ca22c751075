# A job that reads a dataset and publishes a model, with no stored secret. docs/operating/jobs.md has the set-up.
# Its "training" is a mean, so that Weft's own image can run it. Put `weft` into your image, and replace the line with awk.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trainer
automountServiceAccountToken: false
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  template:
    spec:
      serviceAccountName: trainer
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: train
          image: localhost/weft:0.2.2
          command:
            - sh
            - -euc
            - |
              weft login https://weft-gateway.weft.svc:7490 --ca-cert /run/weft/ca.crt --token-file /run/weft/token

              # One version, even if @latest moves meanwhile.
              sales=$(weft dataset path /datasets/sales@latest)
              weft get "$sales/sales.csv" .

              mkdir model
              awk -F , 'NR > 1 { sum += $2 } END { printf "{\"mean\": %g}\n", sum / (NR - 1) }' sales.csv > model/forecast.json
              weft model publish model /models/forecast --input "$sales" --alias champion
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: weft, mountPath: /run/weft }
      volumes:
        - name: weft
          projected:
            sources:
              - serviceAccountToken: { audience: weft, path: token }
              - configMap: { name: weft-ca }
