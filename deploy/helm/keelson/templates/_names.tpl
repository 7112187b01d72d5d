{{/*
keelson.name is the store's name. It must not depend on other copies of the chart, because the name decides which volumes a copy gets.
The default has at most 52 characters, since Kubernetes adds 11 to a StatefulSet's name for a label.
*/}}
{{- define "keelson.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-keelson") (contains "keelson" .Release.Name) -}}
{{- if gt (len $name) 52 }}{{ $name = printf "%s-%s" (trunc 43 $name | trimSuffix "-") (sha256sum $name | trunc 8) }}{{ end -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end }}

{{/* keelson.domain is the domain of the members' host names. */}}
{{- define "keelson.domain" -}}
{{ include "keelson.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "keelson.host" -}}
{{ include "keelson.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* keelson.clientCertificates is "true" if clients need a certificate, and empty otherwise. By default they do, unless auth or allowOpenAccess is set. */}}
{{- define "keelson.clientCertificates" -}}
{{- $default := not (or .Values.auth.existingSecret .Values.allowOpenAccess) -}}
{{- if dig "requireCertificate" (and $default (dig "enabled" true .Values.clientTLS)) .Values.clientTLS }}true{{ end -}}
{{- end }}

{{/* keelson.clientTLS is "true" if clients use TLS, and empty otherwise. By default they do if they need a certificate. */}}
{{- define "keelson.clientTLS" -}}
{{- if dig "enabled" (include "keelson.clientCertificates" .) .Values.clientTLS }}true{{ end -}}
{{- end }}

{{- define "keelson.scheme" }}http{{ if include "keelson.clientTLS" . }}s{{ end }}{{ end }}

{{- define "keelson.url" }}{{ include "keelson.scheme" . }}://{{ include "keelson.host" . }}:2379{{ end }}

{{/* keelson.peerURL takes the root and a member's number. */}}
{{- define "keelson.peerURL" -}}
{{- $ := first . -}}
{{ ternary "https" "http" $.Values.peerTLS.enabled }}://{{ include "keelson.name" $ }}-{{ last . }}.{{ include "keelson.domain" $ }}:2380
{{- end }}

{{/* keelson.tlsSecret takes the root, and "peer" or "client". It names the Secret that the servers use on that port. */}}
{{- define "keelson.tlsSecret" -}}
{{- $ := first . -}}
{{- $tls := get $.Values (print (last .) "TLS") -}}
{{- $role := ternary "peer" "server" (eq (last .) "peer") -}}
{{- $tls.existingSecret | default (printf "%s-%s-%s" (include "keelson.name" $) $role (ternary "tls" "issued" (empty $tls.issuerRef))) -}}
{{- end }}

{{/* keelson.job is the job in Prometheus. The alerts and the dashboard need one job for each store. */}}
{{- define "keelson.job" }}keelson/{{ .Release.Namespace }}/{{ include "keelson.name" . }}{{ end }}

{{- define "keelson.labels" -}}
app.kubernetes.io/name: keelson
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* keelson.metadata takes the root and an object's name. It ends within the labels. */}}
{{- define "keelson.metadata" -}}
{{- $ := first . -}}
name: {{ last . | quote }}
namespace: {{ quote $.Release.Namespace }}
labels:
  {{- include "keelson.labels" $ | nindent 2 }}
  {{- include "keelson.storeLabel" $ | nindent 2 }}
  app.kubernetes.io/managed-by: {{ quote $.Release.Service }}
{{- end }}
