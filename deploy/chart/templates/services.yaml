# For clients. It routes only to pods that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each pod a DNS name. Pods become ready only after they have found each other by these names.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}-peers
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer, protocol: UDP}
    - {name: metrics, port: 2381, targetPort: metrics}
