{{- /*
The chart's own certificates are valid for ten years. An upgrade takes them from the cluster, so that they stay the same. Members and
clients have separate authorities. All members share one certificate, so that a new member needs no new one.
*/}}
{{- if not (include "keelson.seed" .) }}
{{- $name := include "keelson.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $members := print "*." (include "keelson.domain" .) }}
{{- $names := list $members }}
{{- range list $name (print $name "-headless") }}
{{- $names = concat $names (list . (print . "." $namespace) (print . "." $namespace ".svc") (print . "." $namespace ".svc." $.Values.clusterDomain)) }}
{{- end }}
{{- $names = concat $names (list (print "*." $name "-headless." $namespace ".svc") "localhost") .Values.clientTLS.extraNames }}

{{- $ports := dict }}
{{- if and .Values.peerTLS.enabled (not .Values.postgres.existingSecret) }}
{{- $_ := set $ports "peer" (dict "peer" (list $members)) }}
{{- end }}
{{- if include "keelson.clientTLS" . }}
{{- $_ := set $ports "client" (dict "server" $names "client" list) }}
{{- end }}

{{- range $port, $roles := $ports }}
{{- $tls := get $.Values (print $port "TLS") }}
{{- if $tls.issuerRef }}
{{- range $role, $hosts := $roles }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "keelson.metadata" (list $ (print $name "-" $role)) | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $role }}-issued
  issuerRef: {{ toJson $tls.issuerRef }}
  commonName: keelson-{{ $role }}
  {{- with $hosts }}
  dnsNames: {{ toJson . }}
  {{- end }}
  usages: [digital signature, key encipherment, client auth{{ if $hosts }}, server auth{{ end }}]
{{- end }}

{{- else if not $tls.existingSecret }}
{{- $old := lookup "v1" "Secret" $namespace (print $name "-" $port "-ca") }}
{{- $ca := "" }}
{{- if $old }}
{{- $ca = buildCustomCert (get $old.data "tls.crt") (get $old.data "tls.key") }}
{{- else }}
{{- $ca = genCA (print "keelson-" $port "-ca") 3650 }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "keelson.metadata" (list $ (print $name "-" $port "-ca")) | nindent 2 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- range $role, $hosts := $roles }}
{{- $old := lookup "v1" "Secret" $namespace (print $name "-" $role "-tls") }}
{{- $data := $old.data }}
{{- if or (ne (dig "data" "ca.crt" "" $old) (b64enc $ca.Cert)) (ne (dig "metadata" "annotations" "keelson/names" "" $old) (join "," $hosts)) }}
{{- $new := genSignedCert (print "keelson-" $role) list $hosts 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "keelson.metadata" (list $ (print $name "-" $role "-tls")) | nindent 2 }}
  annotations:
    keelson/names: {{ join "," $hosts | quote }}
type: kubernetes.io/tls
data: {{ toJson $data }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
