apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "primacy.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A pod is ready only when the group has a leader, and an election needs the addresses.
  publishNotReadyAddresses: true
  selector: {{- include "primacy.labels" . | nindent 4 }}
  ports:
    - {name: discovery, port: 14051}
    - {name: analysis, port: 14052}
    - {name: recovery, port: 14053}
    - {name: consensus, port: 14054}
    - {name: raft, port: 14055}
    - {name: gateway, port: 14056}
