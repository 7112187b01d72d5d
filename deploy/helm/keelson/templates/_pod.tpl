{{/* keelson.podMetadata takes the root and the component. */}}
{{- define "keelson.podMetadata" -}}
{{- $ := first . -}}
labels:
  {{- include "keelson.labels" $ | nindent 2 }}
  {{- include "keelson.storeLabel" $ | nindent 2 }}
  app.kubernetes.io/component: {{ last . }}
  {{- with $.Values.podLabels }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with $.Values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* keelson.pod has the fields that all pods share. */}}
{{- define "keelson.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- $secrets := .Values.image.pullSecrets }}
{{- $global := (.Values.global).imagePullSecrets }}
{{- range ternary $global (include "keelson.global" (list . "imagePullSecrets") | list | compact) (kindIs "slice" $global) }}
{{- if kindIs "map" . }}{{ $secrets = append $secrets .name }}{{ else }}{{ $secrets = append $secrets . }}{{ end }}
{{- end }}
{{- with uniq $secrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* keelson.global takes the root and a key. It is that global value if it is text. Other charts may give the key another shape. */}}
{{- define "keelson.global" -}}
{{- with get ((first .).Values.global | default dict) (last .) }}{{ if kindIs "string" . }}{{ . }}{{ end }}{{ end -}}
{{- end }}

{{/* keelson.repository is image.repository, with global.imageRegistry in the place of its registry. */}}
{{- define "keelson.repository" -}}
{{- $repository := .Values.image.repository -}}
{{- with include "keelson.global" (list . "imageRegistry") -}}
{{- $registry := print (trimSuffix "/" .) "/" -}}
{{- $path := regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" $repository "" -}}
{{- if not (hasPrefix $registry $repository) }}{{ $repository = print $registry $path }}{{ end -}}
{{- end -}}
{{- $repository -}}
{{- end }}

{{/* keelson.localImage is empty unless the image has the project's name and no registry. A stranger may own that name in a public one. */}}
{{- define "keelson.localImage" }}{{ if hasPrefix "keelson/" (include "keelson.repository" .) }}true{{ end }}{{ end }}

{{/* keelson.container has the fields that all containers share. */}}
{{- define "keelson.container" -}}
name: keelson
image: {{ printf "%s:%s" (include "keelson.repository" .) (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ if include "keelson.localImage" . }}Never{{ else }}{{ .Values.image.pullPolicy }}{{ end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* keelson.clientResources is for the pods that only send a few requests. A namespace with a quota may demand limits. */}}
{{- define "keelson.clientResources" -}}
resources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {cpu: 500m, memory: 128Mi}
{{- end }}

{{/* keelson.clientEnv lets "keelson member" reach the Service as root. */}}
{{- define "keelson.clientEnv" -}}
- {name: ETCDCTL_ENDPOINTS, value: {{ include "keelson.url" . | quote }}}
{{- if .Values.auth.existingSecret }}
- {name: ETCDCTL_USER, value: root}
{{- end }}
{{- include "keelson.fileEnv" . }}
{{- end }}

{{/* keelson.fileEnv names the files of keelson.clientMounts for the commands. */}}
{{- define "keelson.fileEnv" }}
{{- if include "keelson.clientTLS" . }}
- {name: ETCDCTL_CACERT, value: /etc/keelson/client/ca.crt}
{{- end }}
{{- if include "keelson.clientCertificates" . }}
- {name: ETCDCTL_CERT, value: /etc/keelson/client/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/keelson/client/tls.key}
{{- end }}
{{- if .Values.auth.existingSecret }}
- {name: ETCDCTL_PASSWORD_FILE, value: /etc/keelson/auth/password}
{{- end }}
{{- end }}

{{- define "keelson.clientMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if include "keelson.clientTLS" . }}
- {name: client-tls, mountPath: /etc/keelson/client, readOnly: true}
{{- end }}
{{- if .Values.auth.existingSecret }}
- {name: auth, mountPath: /etc/keelson/auth, readOnly: true}
{{- end }}
{{- end }}

{{/* keelson.clientVolumes takes the root, and whether the pod may start without the Secrets. */}}
{{- define "keelson.clientVolumes" -}}
{{- $ := first . -}}
- {name: tmp, emptyDir: {}}
{{- if include "keelson.clientTLS" $ }}
- name: client-tls
  secret: {secretName: {{ include "keelson.tlsSecret" (list $ "client") | quote }}, optional: {{ last . }}}
{{- end }}
{{- if $.Values.auth.existingSecret }}
- name: auth
  secret:
    secretName: {{ quote $.Values.auth.existingSecret }}
    items: [{key: {{ quote $.Values.auth.key }}, path: password}]
    optional: {{ last . }}
{{- end }}
{{- end }}

{{/* keelson.bytes converts a quantity. Kubernetes rewrites those that it stores: 1.5Gi becomes 1536Mi, and 1.1Gi ends in "m". */}}
{{- define "keelson.bytes" -}}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[mkKMGT]i?$" (toString .) -}}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit) | int64 -}}
{{- end }}
