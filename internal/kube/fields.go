package kube

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// Fields returns the object as a tree of maps and lists, or nil if it has no fields. Of protobuf it returns only the outer fields,
// with encoded values. It is too slow for the commit loop.
func (o Object) Fields() (fields map[string]any) {
	switch o.Form {
	case Protobuf:
		return parseProtobuf(o.body)
	case CBOR:
		if cborLength(o.body) == len(o.body) {
			fields, _ = cborValue(o.body, 0).(map[string]any)
		}
		return fields
	}
	d := json.NewDecoder(bytes.NewReader(o.Plain))
	d.UseNumber() // a float would hide a change of a large integer
	if d.Decode(&fields) != nil {
		return nil
	}
	return fields
}

// maxDepth limits the nesting of CBOR that is decoded. Deeper items stay encoded.
const maxDepth = 64

// cborValue decodes one whole item.
func cborValue(item []byte, depth int) any {
	major, argument, n := cborHead(item)
	if n == 0 || depth == maxDepth {
		return item
	}
	switch major {
	case cborUnsigned:
		return argument
	case cborNegative:
		return -1 - int64(argument)
	case cborBytes, cborText:
		return string(item[n:])
	case cborTag:
		return cborValue(item[n:], depth+1)
	case cborSimple:
		return cborSimpleValue(argument, n-1)
	}
	list := []any{}
	cborSyntax{}.children(item, func(child []byte) bool {
		list = append(list, cborValue(child, depth+1))
		return true
	})
	if major == cborArray {
		return list
	}
	members := map[string]any{}
	for ; len(list) >= 2; list = list[2:] {
		key, _ := list[0].(string)
		members[key] = list[1]
	}
	return members
}

// cborSimpleValue returns a float, a bool or nil. The argument takes width bytes. Kubernetes writes neither infinities nor NaN.
func cborSimpleValue(argument uint64, width int) any {
	const cborFalse, cborTrue = 20, 21
	switch {
	case width == 8:
		return math.Float64frombits(argument)
	case width == 4:
		return float64(math.Float32frombits(uint32(argument)))
	case width == 2: // move the bits into a float32, and correct the exponent's bias
		bits := uint32(argument&0x8000<<16 | argument&0x7fff<<13)
		return math.Ldexp(float64(math.Float32frombits(bits)), 127-15)
	case argument == cborFalse, argument == cborTrue:
		return argument == cborTrue
	}
	return nil
}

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

// maxFields limits the fields that are read of one message or map. In protobuf, labels and annotations are one field each.
const maxFields = 1024

// Field numbers, by message.
const (
	fieldTypeMeta, fieldRaw                    = 1, 2  // runtime.Unknown
	fieldAPIVersion, fieldKind                 = 1, 2  // TypeMeta
	fieldMetadata                              = 1     // every object
	fieldUID                                   = 5     // ObjectMeta
	fieldDeletionTimestamp, fieldManagedFields = 9, 17 // ObjectMeta
	fieldManager, fieldTime                    = 1, 4  // ManagedFieldsEntry
	fieldSeconds                               = 1     // Time
	fieldSpec                                  = 2     // Lease
	fieldHolderIdentity                        = 1     // LeaseSpec
	fieldStatus                                = 3     // Pod
	fieldConditions                            = 2     // PodStatus
	fieldConditionType                         = 1     // PodCondition
)

// firstField returns the content of the nested, length-delimited field at path, or nil.
func firstField(message []byte, path ...protowire.Number) []byte {
	for _, number := range path {
		var content []byte
		eachField(message, number, func(b []byte) bool {
			content = b
			return false
		})
		message = content
	}
	return message
}

// eachField calls yield with the content of each length-delimited field that has the number.
func eachField(message []byte, number protowire.Number, yield func([]byte) bool) {
	for range maxFields {
		found, kind, n := protowire.ConsumeTag(message)
		if n < 0 || kind == protowire.StartGroupType { // groups nest without limit, and Kubernetes has none
			return
		}
		message = message[n:]
		if n = protowire.ConsumeFieldValue(found, kind, message); n < 0 {
			return
		}
		if found == number && kind == protowire.BytesType {
			if content, _ := protowire.ConsumeBytes(message); !yield(content) {
				return
			}
		}
		message = message[n:]
	}
}

type jsonSyntax struct{}

func (jsonSyntax) text(item []byte) []byte {
	if len(item) < 2 || item[0] != '"' {
		return nil
	}
	return item[1 : len(item)-1]
}

func (jsonSyntax) children(item []byte, yield func([]byte) bool) {
	if len(item) == 0 || item[0] != '{' && item[0] != '[' {
		return
	}
	for rest := item[1:]; ; {
		rest = bytes.TrimLeft(rest, ",: \t\r\n")
		n := jsonLength(rest)
		if n == 0 || !yield(rest[:n]) {
			return
		}
		rest = rest[n:]
	}
}

// jsonLength returns the length of the item at the beginning of b, or 0 if there is no whole item.
func jsonLength(b []byte) int {
	depth, quoted := 0, false
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case quoted && c == '\\':
			i++
		case c == '"':
			if quoted = !quoted; !quoted && depth == 0 {
				return i + 1
			}
		case quoted:
		case c == '{', c == '[':
			depth++
		case depth == 0 && (c == ',' || c == '}' || c == ']'):
			return i
		case c == '}', c == ']':
			if depth--; depth == 0 {
				return i + 1
			}
		}
	}
	return 0
}

// cborSyntax reads items of definite length (RFC 8949). Kubernetes writes no others.
type cborSyntax struct{}

// The major types of CBOR.
const (
	cborUnsigned = iota
	cborNegative
	cborBytes
	cborText
	cborArray
	cborMap
	cborTag
	cborSimple
)

// cborHead returns the major type and the argument of an item, and the length of both. That length is 0 for malformed input.
func cborHead(b []byte) (major byte, argument uint64, n int) {
	if len(b) == 0 {
		return 0, 0, 0
	}
	major, info := b[0]>>5, b[0]&31
	if info < 24 {
		return major, uint64(info), 1
	}
	if n = 1 + 1<<(info-24); info > 27 || len(b) < n {
		return 0, 0, 0
	}
	for _, c := range b[1:n] {
		argument = argument<<8 | uint64(c)
	}
	return major, argument, n
}

// text takes byte strings too, because Kubernetes writes its strings as such.
func (cborSyntax) text(item []byte) []byte {
	major, _, n := cborHead(item)
	if major == cborTag {
		item = item[n:]
		major, _, n = cborHead(item)
	}
	if major != cborBytes && major != cborText {
		return nil
	}
	return item[n:]
}

func (cborSyntax) children(item []byte, yield func([]byte) bool) {
	major, _, n := cborHead(item)
	if major != cborArray && major != cborMap {
		return
	}
	for rest := item[n:]; ; rest = rest[n:] {
		if n = cborLength(rest); n == 0 || !yield(rest[:n]) {
			return
		}
	}
}

// cborLength returns the length of the item at the beginning of b, or 0 if there is no whole item.
func cborLength(b []byte) (length int) {
	for due := 1; due > 0; due-- {
		major, argument, n := cborHead(b[length:])
		length += n
		if n == 0 || major >= cborBytes && major <= cborMap && argument > uint64(len(b)-length) {
			return 0
		}
		switch major {
		case cborBytes, cborText:
			length += int(argument)
		case cborArray:
			due += int(argument)
		case cborMap:
			due += 2 * int(argument)
		case cborTag:
			due++
		}
		if due > len(b) {
			return 0
		}
	}
	return length
}

// syntax is JSON or CBOR. An item is one encoded value.
type syntax interface {
	// children calls yield for each item in an array, or for the keys and values of a map in turn. It stops at malformed input.
	children(item []byte, yield func([]byte) bool)
	// text returns the content of a string, or nil.
	text(item []byte) []byte
}

// member returns the value of a key in a map, or nil.
func member(s syntax, object []byte, key string) (value []byte) {
	items, next := 0, false
	s.children(object, func(item []byte) bool {
		if next {
			value = item
			return false
		}
		next = items%2 == 0 && string(s.text(item)) == key
		items++
		return items < 2*maxFields
	})
	return value
}
