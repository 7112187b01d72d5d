{{/* keelson.flags is the list of the flags that the values ask for, without extraArgs. */}}
{{- define "keelson.flags" -}}
{{- $name := include "keelson.name" . -}}
- --listen-client-urls={{ include "keelson.scheme" . }}://0.0.0.0:2379
- --listen-metrics-urls=http://0.0.0.0:2381
{{- if .Values.postgres.existingSecret }}
- --advertise-client-urls={{ include "keelson.url" . }}
- {{ print "--datastore-name=" .Values.postgres.schema | toJson }}
{{- else }}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
{{- $peers = append $peers (printf "%s-%d=%s" $name . (include "keelson.peerURL" (list $ .))) }}
{{- end }}
- --peers={{ join "," $peers }}
- --listen-peer-urls={{ ternary "https" "http" .Values.peerTLS.enabled }}://0.0.0.0:2380
{{- if .Values.peerTLS.enabled }}
- --peer-cert-file=/etc/keelson/peer/tls.crt
- --peer-key-file=/etc/keelson/peer/tls.key
- --peer-trusted-ca-file=/etc/keelson/peer/ca.crt
- --peer-client-cert-auth
{{- /* DNS learns a new pod's address late, so the name in the certificate decides. It keeps out clients of the same authority. */}}
- --peer-skip-client-san-verification
- --peer-cert-allowed-hostname={{ $name }}-0.{{ include "keelson.domain" . }}
{{- end }}
{{- end }}
{{- if include "keelson.clientTLS" . }}
- --cert-file=/etc/keelson/client/tls.crt
- --key-file=/etc/keelson/client/tls.key
{{- end }}
{{- if include "keelson.clientCertificates" . }}
- --trusted-ca-file=/etc/keelson/client/ca.crt
- --client-cert-auth
{{- end }}
{{- if .Values.auth.existingSecret }}
- --initial-root-password-file=/etc/keelson/auth/password
{{- end }}
{{- with .Values.backup }}
{{- if or .s3.bucket .existingClaim }}
- --backup-continuous={{ .interval }}
- --backup-keep-for={{ .keepFor }}
- {{ print "--backup-to=" (include "keelson.place" (list $ "")) | toJson }}
{{- include "keelson.s3Flags" $ }}
{{- include "keelson.identityFlag" $ }}
{{- with .recipients }}
- --backup-recipient={{ join "," . }}
{{- end }}
{{- if .restoreIfEmpty }}
- --restore-if-empty
{{- end }}
{{- else }}
{{- /* For a witness in a bucket. */}}
{{- include "keelson.s3Flags" $ }}
{{- end }}
{{- end }}
{{- with include "keelson.witness" . }}
- {{ print "--witness=" . | toJson }}
{{- end }}
{{- end }}

{{/* keelson.server is the template of a server's pod. */}}
{{- define "keelson.server" -}}
{{- $members := not .Values.postgres.existingSecret -}}
{{- $peerTLS := and $members .Values.peerTLS.enabled -}}
metadata:
  {{- include "keelson.podMetadata" (list . "server") | nindent 2 }}
spec:
  {{- include "keelson.pod" . | nindent 2 }}
  affinity: {{ include "keelson.affinity" . }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints: {{ toJson . }}
  {{- end }}
  terminationGracePeriodSeconds: 60
  containers:
    - {{ include "keelson.container" . | indent 6 | trim }}
      command: [keelson]
      args:
        - --name=$(POD_NAME)
        {{- /* Kubernetes replaces $(VARIABLE) in arguments, and reads $$ as $. */}}
        {{- range concat (include "keelson.flags" . | fromYamlArray) .Values.extraArgs }}
        - {{ replace "$" "$$" . | toJson }}
        {{- end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- if $members }}
        {{- /* A variable, so that "keelson member recover" finds it too. The volume's root belongs to root, and may hold lost+found. */}}
        - {name: ETCD_DATA_DIR, value: /var/lib/keelson/data}
        {{- else }}
        - name: KEELSON_DATASTORE
          valueFrom:
            secretKeyRef: {name: {{ quote .Values.postgres.existingSecret }}, key: {{ quote .Values.postgres.key }}}
        {{- end }}
        {{- /* For kubectl exec. etcdctl refuses a flag whose variable is set, so the user is left out. */}}
        {{- if include "keelson.clientTLS" . }}
        {{- $own := printf "https://$(POD_NAME).%s:2379" (include "keelson.domain" .) }}
        - {name: ETCDCTL_ENDPOINTS, value: {{ ternary $own (include "keelson.url" .) $members | quote }}}
        {{- end }}
        {{- include "keelson.fileEnv" . | indent 8 }}
        {{- include "keelson.backupEnv" . | indent 8 }}
        {{- with .Values.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - {name: client, containerPort: 2379}
        {{- if $members }}
        - {name: peer, containerPort: 2380}
        {{- end }}
        - {name: metrics, containerPort: 2381}
      {{- /* A restart cannot make a long start shorter, so the first answer may take a day. */}}
      startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 86400}
      livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
      readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3}
      {{- /* The server goes on until the nodes have dropped it from the Service. */}}
      lifecycle: {preStop: {sleep: {seconds: 3}}}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        {{- include "keelson.clientMounts" . | nindent 8 }}
        {{- if $members }}
        - {name: store, mountPath: /var/lib/keelson}
        {{- end }}
        {{- if $peerTLS }}
        - {name: peer-tls, mountPath: /etc/keelson/peer, readOnly: true}
        {{- end }}
        {{- include "keelson.backupMounts" . | indent 8 }}
        {{- if include "keelson.witnessClaim" . }}
        - {name: witness, mountPath: /witness}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    {{- include "keelson.clientVolumes" (list . false) | nindent 4 }}
    {{- if $peerTLS }}
    - {name: peer-tls, secret: {secretName: {{ include "keelson.tlsSecret" (list . "peer") | quote }}}}
    {{- end }}
    {{- include "keelson.backupVolumes" . | indent 4 }}
    {{- with include "keelson.witnessClaim" . }}
    - {name: witness, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
    {{- with .Values.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* keelson.affinity adds the rule of spreadOverNodes to the value affinity. */}}
{{- define "keelson.affinity" -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "keelson.selector" . | fromYaml)) -}}
{{- if eq .Values.spreadOverNodes "preferred" }}{{ $term = dict "weight" 100 "podAffinityTerm" $term }}{{ end -}}
{{- $key := print .Values.spreadOverNodes "DuringSchedulingIgnoredDuringExecution" -}}
{{- $terms := append (dig "podAntiAffinity" $key list .Values.affinity) $term -}}
{{- mergeOverwrite (deepCopy .Values.affinity) (dict "podAntiAffinity" (dict $key $terms)) | toJson -}}
{{- end }}
