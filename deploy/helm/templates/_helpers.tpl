{{- define "primacy.labels" -}}
app.kubernetes.io/name: primacy
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "primacy.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "primacy.config" -}}
{{ .Values.config }}
{{- range $ordinal := until (int .Values.nodes) }}

[[consensus.members]]
member_id = {{ add1 $ordinal }}
name = "{{ $.Release.Name }}-{{ $ordinal }}"
address = "{{ $.Release.Name }}-{{ $ordinal }}.{{ include "primacy.domain" $ }}"
{{- end }}
{{- end }}
