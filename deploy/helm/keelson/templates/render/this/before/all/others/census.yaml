{{- /*
A parent may have this chart several times. Each copy enters its place and its fullnameOverride here, and names all copies so far.
All charts of a release share the map .Release, and Helm renders the deepest files first. That is the reason for this file's path.

One copy keeps the usual name, because the release may have data under it. It is the last one, whose objects an older chart put last.
*/}}
{{- if .Release.keelsonCounted }}
{{- fail (printf "%s cannot be kept apart from a copy of the chart that is nested much deeper: install one of them as a release of its own" (dir .Template.BasePath)) }}
{{- end }}
{{- $copies := set (.Release.keelsonCopies | default dict) .Template.BasePath (.Values.fullnameOverride | default "") }}
{{- $names := deepCopy $copies }}
{{- range $place := keys $copies | sortAlpha | reverse }}
{{- if not (get $copies $place) }}
{{- $name := include "keelson.nameAfter" $.Release.Name }}
{{- if has $name (values $names) }}
{{- $aliases := dir $place | splitList "/charts/" | rest | join "-" | lower | replace "_" "-" }}
{{- $name = include "keelson.nameAfter" (print $.Release.Name "-" (ternary "keelson-main" $aliases (eq $aliases "keelson"))) }}
{{- end }}
{{- $_ := set $names $place $name }}
{{- end }}
{{- end }}
{{- $_ := set .Release "keelsonCopies" $copies }}
{{- $_ = set .Release "keelsonNames" $names }}
