{{- /*
A parent may have this chart several times. Each copy enters its name here, so that it can tell whether it is alone: see _copies.tpl.
All charts of a release share the map .Release, and Helm renders the deepest files first. That is the reason for this file's path.
*/}}
{{- $name := include "keelson.name" . }}
{{- $place := trimSuffix "/templates" .Template.BasePath }}
{{- $copies := .Release.keelsonCopies | default dict }}
{{- if hasKey $copies $name }}
{{- fail (printf "%s and %s would both be the store %s: give each its own fullnameOverride. A store that has data must keep its name" $place (get $copies $name) $name) }}
{{- end }}
{{- if .Release.keelsonAlone }}
{{- fail (printf "%s cannot be kept apart from a copy of the chart that is nested much deeper: install one of them as a release of its own" $place) }}
{{- end }}
{{- $_ := set .Release "keelsonCopies" (set $copies $name $place) }}
