{{- /*
Kubernetes replaces the pod with the highest number first, even while another pod is down, and that costs the quorum. So
an upgrade waits until all other pods are ready. It does not wait if it replaces no pod, as after the loss of a volume, or
if no pod is ready: then there is no quorum to lose, and the upgrade may be the repair.
*/}}
{{- $waits := .Release.IsUpgrade }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- $replacesPods := ne (dig "metadata" "annotations" "checksum/pod" "" .) (include "primacy.pod" $ | sha256sum) }}
  {{- $waits = and $waits $replacesPods (dig "status" "readyReplicas" 0 .) }}
{{- end }}
{{- if $waits }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-upgrade-wait
  labels: {{- include "primacy.upgradeLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Helm gives up after its --timeout, and leaves the Job running.
  activeDeadlineSeconds: 3600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{- include "primacy.upgradeLabels" . | nindent 8 }}
    spec:
      {{- include "primacy.podSpec" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: wait
          image: {{ quote .Values.image }}
          command:
            - python
            - -c
            - |
              import http.client, ssl, sys, time

              # This is the readiness probe. It sends no secret, and the kubelet verifies no certificate either.
              tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
              tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

              def why_not_ready(gateway):
                  connection = http.client.HTTPSConnection(gateway, timeout=3, context=tls)
                  try:
                      connection.request("GET", "/health")
                      status = connection.getresponse().status
                      return "" if status == 200 else f"HTTP status {status}"
                  except (OSError, http.client.HTTPException) as error:
                      return str(error) or type(error).__name__
                  finally:
                      connection.close()

              while problems := {gateway: why for gateway in sys.argv[1:] if (why := why_not_ready(gateway))}:
                  for gateway, why in problems.items():
                      print(f"{gateway} is not ready ({why}); replacing another pod could cost the quorum", flush=True)
                  time.sleep(2)
          args:
            {{- range $ordinal := until (int (sub .Values.nodes 1)) }}
            - {{ $.Release.Name }}-{{ $ordinal }}.{{ include "primacy.domain" $ }}:14056
            {{- end }}
          resources: {{ toJson .Values.resources }}
          securityContext: {{- include "primacy.containerSecurity" . | nindent 12 }}
{{- end }}
