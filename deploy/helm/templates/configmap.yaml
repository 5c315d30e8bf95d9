apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "primacy.labels" . | nindent 4 }}
data:
  primacy.toml: | {{- include "primacy.config" . | nindent 4 }}
