{{/* keelson.checkValues refuses values that would have no effect, or cannot work together. values.schema.json checks each value alone. */}}
{{- define "keelson.checkValues" -}}
{{- $v := .Values -}}
{{- $name := include "keelson.name" . -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $name) -}}
{{- fail (printf "%q cannot be the name of a Service: set fullnameOverride to a name that begins with a letter, and has no dot" $name) -}}
{{- end -}}

{{- if $v.postgres.existingSecret -}}
{{- include "keelson.refuse" (list "has no effect on Postgres, where servers have no volumes and no peers: remove it" (dict
  "persistence.size" (ne $v.persistence.size "8Gi") "persistence.storageClass" $v.persistence.storageClass
  "peerTLS.enabled" (not $v.peerTLS.enabled) "peerTLS.existingSecret" $v.peerTLS.existingSecret "peerTLS.issuerRef" $v.peerTLS.issuerRef)) -}}
{{- include "keelson.refuse" (list "fills a volume: for Postgres, run keelson migrate --to postgres://… yourself" (dict "migrate.from" $v.migrate.from)) -}}
{{- else -}}
{{- include "keelson.refuse" (list "must be 1, 2, 3 or 5, except on Postgres" (dict "replicas" (not (has (int $v.replicas) (list 1 2 3 5))))) -}}
{{- include "keelson.refuse" (list "needs postgres.existingSecret" (dict
  "postgres.key" (ne $v.postgres.key "uri") "postgres.schema" (ne $v.postgres.schema "keelson"))) -}}
{{- if not $v.peerTLS.enabled -}}
{{- include "keelson.refuse" (list "needs peerTLS.enabled" (dict
  "auth.existingSecret" $v.auth.existingSecret "peerTLS.existingSecret" $v.peerTLS.existingSecret "peerTLS.issuerRef" $v.peerTLS.issuerRef)) -}}
{{- end -}}
{{- end -}}

{{- if not (include "keelson.clientTLS" .) -}}
{{- range $key, $value := $v.clientTLS }}{{ include "keelson.refuse" (list "needs clientTLS.enabled" (dict (print "clientTLS." $key) $value)) }}{{ end -}}
{{- end -}}
{{- include "keelson.refuse" (list "has no effect with existingSecret: remove one of them" (dict
  "peerTLS.issuerRef" (and $v.peerTLS.existingSecret $v.peerTLS.issuerRef)
  "clientTLS.issuerRef" (and $v.clientTLS.existingSecret $v.clientTLS.issuerRef)
  "clientTLS.extraNames" (and $v.clientTLS.existingSecret $v.clientTLS.extraNames))) -}}
{{- include "keelson.refuse" (list "needs auth.existingSecret" (dict "auth.key" (and (not $v.auth.existingSecret) (ne $v.auth.key "password")))) -}}

{{- /* The permission is a value of its own, because --reuse-values makes the defaults of an older chart look like explicit values. */ -}}
{{- if not $v.allowOpenAccess -}}
{{- if not (or $v.auth.existingSecret (include "keelson.clientCertificates" .)) -}}
{{- fail "every pod could read and write all data: set clientTLS.enabled=true and clientTLS.requireCertificate=true, or set auth.existingSecret. To accept that, set allowOpenAccess=true" -}}
{{- end -}}
{{- include "keelson.refuse" (list "is false, so every pod could join as a member and read all data: to accept that, set allowOpenAccess=true" (dict
  "peerTLS.enabled" (not $v.peerTLS.enabled))) -}}
{{- end -}}

{{- include "keelson.checkWitness" . -}}
{{- include "keelson.checkRestore" . -}}
{{- with $v.backup -}}
{{- /* A restore uses the key and the access to S3, even if the release has no backup. A witness in a bucket uses that access too. */ -}}
{{- $identity := and .identitySecret (ne (include "keelson.seed" $) "restore") -}}
{{- $s3 := ternary (pick .s3 "prefix") .s3 (or (hasPrefix "s3://" (($v.restore).snapshot | default "")) (hasPrefix "s3://" (include "keelson.witness" $))) -}}
{{- if not .s3.bucket -}}
{{- range $key, $value := $s3 }}{{ include "keelson.refuse" (list "needs backup.s3.bucket" (dict (print "backup.s3." $key) $value)) }}{{ end -}}
{{- end -}}
{{- if not (or .s3.bucket .existingClaim) -}}
{{- include "keelson.refuse" (list "needs backup.s3.bucket or backup.existingClaim" (dict
  "backup.interval" (ne .interval "5s") "backup.keepFor" (ne .keepFor "30d") "backup.recipients" .recipients "backup.identitySecret" $identity)) -}}
{{- end -}}
{{- include "keelson.refuse" (list "cannot be used with backup.s3.bucket: choose a claim or a bucket" (dict "backup.existingClaim" (and .existingClaim .s3.bucket))) -}}
{{- include "keelson.refuse" (list "would be a query or a login in s3://BUCKET/PREFIX: copy the backup to a prefix without ? and @" (dict
  "backup.s3.prefix" (regexMatch `\?.*=|^[^/]*:.*@` (print .s3.bucket "/" .s3.prefix)))) -}}
{{- include "keelson.refuse" (list "needs backup.restoreIfEmpty" (dict "backup.identitySecret" (and $identity (not .restoreIfEmpty)))) -}}
{{- include "keelson.refuse" (list "needs backup.identitySecret, or backup.restoreIfEmpty=false" (dict
  "backup.recipients" (and .recipients .restoreIfEmpty (not .identitySecret)))) -}}
{{- end -}}

{{- include "keelson.refuse" (list "needs an https URL in migrate.from" (dict "migrate.tlsSecret" (and $v.migrate.tlsSecret (not (hasPrefix "https:" $v.migrate.from))))) -}}
{{- include "keelson.refuse" (list "must not have a user or a password, which the pod's arguments would show: use auth.existingSecret or backup.s3.existingSecret" (dict
  "migrate.from" (contains "@" $v.migrate.from) "backup.s3.endpoint" (contains "@" $v.backup.s3.endpoint))) -}}
{{- with $v.monitoring -}}
{{- include "keelson.refuse" (list "needs monitoring.serviceMonitor" (dict "monitoring.prometheusRule" (and .prometheusRule (not .serviceMonitor)))) -}}
{{- include "keelson.refuse" (list "needs monitoring.serviceMonitor or monitoring.dashboard" (dict "monitoring.labels" (and .labels (not (or .serviceMonitor .dashboard))))) -}}
{{- end -}}

{{- /* The last of two equal flags would win silently. */ -}}
{{- $taken := list "name" "data-dir" "datastore" "config-file" "force-new-cluster" "initial-size" "initial-advertise-peer-urls" -}}
{{- range include "keelson.flags" . | fromYamlArray }}{{ $taken = append $taken (regexFind "[a-z][-a-z0-9]*" .) }}{{ end -}}
{{- range $v.extraArgs -}}
{{- $flag := regexFind "[a-z][-a-z0-9]*" . -}}
{{- if has $flag $taken }}{{ fail (printf "extraArgs must not have --%s: the chart decides it, so use the chart's values" $flag) }}{{ end -}}
{{- end -}}
{{- range $v.extraEnv -}}
{{- if has (regexReplaceAll "^(ETCD|KEELSON)_" .name "-" | lower | replace "_" "-" | trimPrefix "-") $taken | and (regexMatch "^(ETCD|KEELSON)_" .name) -}}
{{- fail (printf "extraEnv must not have %s: the chart decides it, so use the chart's values" .name) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* keelson.refuse takes a reason, and a dict from the names of values to conditions. It fails if a condition holds. */}}
{{- define "keelson.refuse" -}}
{{- range $key, $bad := last . }}{{ if $bad }}{{ fail (print $key " " (first $)) }}{{ end }}{{ end -}}
{{- end }}

{{/* keelson.checkChange refuses values that do not fit the data in the cluster. Under helm template it finds no data. */}}
{{- define "keelson.checkChange" -}}
{{- $root := .root -}}
{{- $namespace := $root.Release.Namespace -}}
{{- with lookup "v1" "ConfigMap" $namespace (include "keelson.lastRecord" $root) -}}
{{- $was := get .metadata.annotations "keelson/fixed" | fromJson -}}
{{- $size := get .metadata.annotations "keelson/size" -}}
{{- $volumes := false -}}
{{- range until 5 }}{{ if lookup "v1" "PersistentVolumeClaim" $namespace (printf "store-%s-%d" $was.name .) }}{{ $volumes = true }}{{ end }}{{ end -}}
{{- if or $volumes $root.Release.IsUpgrade -}}

{{- range $key, $value := $.fixed -}}
{{- if and (hasKey $was $key) (ne $value (get $was $key)) -}}
{{- fail (printf "this release has data with %s=%s, which cannot change to %s. %s, or install another release and move the data with keelson migrate"
  $key (get $was $key) $value (ternary (print "Set fullnameOverride=" $was.name) "Keep the old value" (eq $key "name"))) -}}
{{- end -}}
{{- end -}}

{{- /* A default must neither lock the running clients out, nor drop their TLS. A record of 0.6 does not know about certificates. */ -}}
{{- $had := dict "enabled" (get .metadata.annotations "keelson/clients" | fromJson).enabled "requireCertificate" (get .metadata.annotations "keelson/client-certificates") -}}
{{- range $key, $now := dict "enabled" (include "keelson.clientTLS" $root) "requireCertificate" (include "keelson.clientCertificates" $root) -}}
{{- if and (not (hasKey $root.Values.clientTLS $key)) (ne (empty $now) (empty (get $had $key))) -}}
{{- fail (printf "clientTLS.%[1]s would change to %[2]t by default, and the clients could no longer connect: set clientTLS.%[1]s explicitly.%[3]s"
  $key (not (empty $now)) (ternary "" " To keep a release open to every pod, set allowOpenAccess=true instead" (empty $now))) -}}
{{- end -}}
{{- end -}}

{{- if and $size $root.Values.migrate.from -}}
{{- fail (printf "migrate.from needs a new release, and this one has had members. Remove the value, or uninstall and delete the claims store-%s-*" $was.name) -}}
{{- end -}}
{{- if and $size (eq (include "keelson.seed" $root) "restore") -}}
{{- fail (printf "restore needs a new release, and this one has had members. Remove the value. To give up the present data, uninstall, delete the claims store-%s-*, and install with it" $was.name) -}}
{{- end -}}
{{- if and $size (ne $size $.size) -}}
{{- if $root.Release.IsInstall -}}
{{- fail (printf "the claims store-%s-* hold a cluster of %s. Install with replicas=%s, and then upgrade to %s. To start empty, delete the claims" $was.name $size $size $.size) -}}
{{- else if ne $.clients (get .metadata.annotations "keelson/clients") -}}
{{- fail "replicas and clientTLS cannot change together, because the hook must reach the running members: change one after the other" -}}
{{- end -}}
{{- end -}}

{{- if and (not $size) $.size -}}
{{- $seed := get .metadata.annotations "keelson/seed" | default "migrate" -}}
{{- if not (lookup "batch/v1" "Job" $namespace (print $was.name "-" $seed) | dig "status" "succeeded" 0) -}}
{{- fail (printf "the %[1]s has not succeeded: see kubectl logs job/%[2]s-%[3]s. If you have rolled back to the %[1]s, delete nothing: helm rollback to the later revision. Otherwise, if its source still exists, uninstall, delete the claim store-%[2]s-0, and install with the values under %[3]s"
  (replace "migrate" "migration" $seed) $was.name $seed) -}}
{{- end -}}
{{- end -}}

{{- end -}}
{{- end -}}
{{- end }}
