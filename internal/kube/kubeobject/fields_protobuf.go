package kubeobject

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// A schema names the fields of a protobuf message, from number 1 on. "-" is an unused number.
// A name that ends in {} is a map with strings as keys. NAME:SCHEMA is a message that schemas describes.
type schema string

// schemas describes the outer fields of the kinds that are often written. Deeper fields need the program keelson-kube.
var schemas = map[string]schema{
	"ObjectMeta": "name generateName namespace selfLink uid resourceVersion generation creationTimestamp deletionTimestamp " +
		"deletionGracePeriodSeconds labels{} annotations{} ownerReferences finalizers - - managedFields",
	"LeaseSpec":                      "holderIdentity leaseDurationSeconds acquireTime renewTime leaseTransitions strategy preferredHolder",
	"Lease":                          "metadata:ObjectMeta spec:LeaseSpec",
	"ConfigMap":                      "metadata:ObjectMeta data{} binaryData{} immutable",
	"Secret":                         "metadata:ObjectMeta data{} type stringData{} immutable",
	"Endpoints":                      "metadata:ObjectMeta subsets",
	"EndpointSlice":                  "metadata:ObjectMeta endpoints ports addressType",
	"Event":                          "metadata:ObjectMeta involvedObject reason message source firstTimestamp lastTimestamp count type eventTime series",
	"ServiceAccount":                 "metadata:ObjectMeta secrets imagePullSecrets automountServiceAccountToken",
	"Role":                           "metadata:ObjectMeta rules",
	"ClusterRole":                    "metadata:ObjectMeta rules aggregationRule",
	"RoleBinding":                    "metadata:ObjectMeta subjects roleRef",
	"ClusterRoleBinding":             "metadata:ObjectMeta subjects roleRef",
	"MutatingWebhookConfiguration":   "metadata:ObjectMeta webhooks",
	"ValidatingWebhookConfiguration": "metadata:ObjectMeta webhooks",
}

// withSpec lists the kinds that consist of metadata, spec and status.
const withSpec = `Pod Node Namespace Service PersistentVolume PersistentVolumeClaim ReplicationController ResourceQuota LimitRange
	Deployment ReplicaSet StatefulSet DaemonSet Job CronJob HorizontalPodAutoscaler PodDisruptionBudget Ingress NetworkPolicy
	CertificateSigningRequest VolumeAttachment CSINode ResourceClaim ResourceSlice FlowSchema APIService`

// parseProtobuf returns the outer fields of a Kubernetes object. Their values stay encoded, which is enough to compare them.
func parseProtobuf(envelope []byte) map[string]any {
	outer := wireFields(envelope)
	kind, fields := string(last(wireFields(last(outer[1]))[2])), wireFields(last(outer[2]))
	if kind == "" || fields == nil {
		return nil
	}
	s, known := schemas[kind]
	switch {
	case slices.Contains(strings.Fields(withSpec), kind):
		s = "metadata:ObjectMeta spec status"
	case !known:
		s = "metadata:ObjectMeta"
	}
	return s.name(fields)
}

func (s schema) name(fields map[protowire.Number][][]byte) map[string]any {
	names, object := strings.Fields(string(s)), map[string]any{}
	for number, values := range fields {
		name := fmt.Sprintf("(field %d)", number)
		if int(number) <= len(names) && names[number-1] != "-" {
			name = names[number-1]
		}
		if name, inner, ok := strings.Cut(name, ":"); ok {
			object[name] = schemas[inner].name(wireFields(last(values)))
		} else if name, ok := strings.CutSuffix(name, "{}"); ok {
			entries := map[string]any{}
			for _, value := range values {
				entry := wireFields(value)
				entries[string(last(entry[1]))] = entry[2]
			}
			object[name] = entries
		} else {
			object[name] = values
		}
	}
	return object
}

// wireFields splits a message into its fields. It returns nil if the message is malformed.
func wireFields(message []byte) map[protowire.Number][][]byte {
	fields := map[protowire.Number][][]byte{}
	for len(message) > 0 {
		number, kind, tag := protowire.ConsumeTag(message)
		if tag < 0 {
			return nil
		}
		n := protowire.ConsumeFieldValue(number, kind, message[tag:])
		if n < 0 {
			return nil
		}
		value := message[tag : tag+n]
		if kind == protowire.BytesType {
			value, _ = protowire.ConsumeBytes(value)
		}
		fields[number], message = append(fields[number], value), message[tag+n:]
	}
	return fields
}

// last returns the value of a field that is not repeated.
func last(values [][]byte) []byte {
	if len(values) == 0 {
		return nil
	}
	return values[len(values)-1]
}
