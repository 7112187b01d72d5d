package kubeobject

import "google.golang.org/protobuf/encoding/protowire"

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
