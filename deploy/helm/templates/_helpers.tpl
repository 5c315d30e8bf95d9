{{- define "primacy.labels" -}}
app.kubernetes.io/name: primacy
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- /* The selectors of the nodes must not match a router. */}}
{{- define "primacy.routerLabels" -}}
app.kubernetes.io/name: primacy-router
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "primacy.upgradeLabels" -}}
app.kubernetes.io/name: primacy-upgrade
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- /* What all pods have in common. */}}
{{- define "primacy.podSpec" -}}
automountServiceAccountToken: false
# The variables of a Service named primacy-… would be taken for settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "primacy.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "primacy.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- /* The settings of a pod that was a member from the start. */}}
{{- define "primacy.config" -}}
{{ .Values.config }}
{{- range $ordinal := until (int .Values.nodes) }}

[[consensus.members]]
member_id = {{ add1 $ordinal }}
name = "{{ $.Release.Name }}-{{ $ordinal }}"
address = "{{ $.Release.Name }}-{{ $ordinal }}.{{ include "primacy.domain" $ }}"
{{- end }}
{{- end }}

{{- /* The settings of a pod that waits to be added; takes `config` and `id`. TOML allows a table only once. */}}
{{- define "primacy.joiningConfig" -}}
{{- $header := `(?m)^[ \t]*\[consensus\].*$` }}
{{- $table := printf "[consensus]\nmember_id = %d" (int64 .id) }}
{{- if regexMatch $header .config }}
  {{- regexReplaceAllLiteral $header .config $table }}
{{- else }}
  {{- printf "%s\n%s" .config $table }}
{{- end }}
{{- end }}
