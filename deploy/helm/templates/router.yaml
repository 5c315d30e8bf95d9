{{- with .Values.router.clusters }}
{{- $router := $.Values.router }}
{{- $name := printf "%s-router" $.Release.Name }}
# A StatefulSet, for its stable names: the nodes would report each replaced pod of a Deployment as a silent router.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "primacy.routerLabels" $ | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $router.replicas }}
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "primacy.routerLabels" $ | nindent 6 }}
  template:
    metadata:
      labels: {{- include "primacy.routerLabels" $ | nindent 8 }}
    spec:
      {{- include "primacy.podSpec" $ | nindent 6 }}
      topologySpreadConstraints:
        {{- range compact (list $.Values.zoneLabel "kubernetes.io/hostname") | uniq }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "primacy.routerLabels" $ | nindent 14 }}
        {{- end }}
      initContainers:
        - name: configure
          image: {{ quote $.Values.image }}
          command:
            - sh
            - -ec
            - primacy router haproxy "$@" >haproxy.cfg; primacy router haproxy-script >primacy.lua
            - sh
            {{- range . }}
            - {{ quote . }}
            {{- end }}
            {{- range $ordinal := until (int $.Values.nodes) }}
            - --gateway={{ $.Release.Name }}-{{ $ordinal }}.{{ include "primacy.domain" $ }}:14056
            {{- end }}
            - --listen=0.0.0.0:3306
            - --user=
            - --max-lag={{ $router.maxLag }}
            - --state-file=/var/lib/primacy/routes
            - --ca-file=/etc/tls/ca.pem
            - --certificate=/etc/tls/router.pem
          workingDir: /var/lib/primacy
          resources: {{ toJson $router.resources }}
          securityContext: {{- include "primacy.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/primacy}
      containers:
        - name: haproxy
          image: {{ quote $router.image }}
          # Without -n, HAProxy sizes its tables by the limit of open files, which is a billion in some runtimes.
          command: [haproxy, -W, -db, -n, {{ $router.maxConnections | int | quote }}, -f, /var/lib/primacy/haproxy.cfg]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PRIMACY_ROUTER_ID, value: $(POD).{{ $.Release.Namespace }}}
          # The file exists from the first route on. MySQL would count a TCP probe as a failed login.
          readinessProbe:
            exec: {command: [test, -s, /var/lib/primacy/routes]}
            periodSeconds: 5
            timeoutSeconds: 3
          # Connections keep arriving until every host has removed the pod from its Services.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources: {{ toJson $router.resources }}
          securityContext: {{- include "primacy.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/primacy}
            - {name: tls, mountPath: /etc/tls, readOnly: true}
      volumes:
        - name: state
          emptyDir: {}
        # A router gets neither the keys of the nodes nor the MySQL passwords.
        - name: tls
          secret:
            secretName: {{ $.Values.secretName }}
            defaultMode: 0440
            items:
              - {key: ca.pem, path: ca.pem}
              - {key: router.pem, path: router.pem}
              - {key: router.key, path: router.pem.key}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "primacy.routerLabels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "primacy.routerLabels" $ | nindent 6 }}
{{- range $number, $cluster := . }}
{{- if not (regexMatch "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$" (toString $cluster)) }}
  {{- fail (printf "router.clusters: %v cannot be part of the name of a Service; use a-z, 0-9 and -" $cluster) }}
{{- end }}
{{- range $offset, $role := list "primary" "replicas" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $cluster }}-{{ $role }}
  labels: {{- include "primacy.routerLabels" $ | nindent 4 }}
spec:
  selector: {{- include "primacy.routerLabels" $ | nindent 4 }}
  ports:
    - {name: mysql, port: 3306, targetPort: {{ add 3306 (mul 2 $number) $offset }}}
{{- end }}
{{- end }}
{{- end }}
