package etcdfile

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

// Revision identifies a change in the history.
type Revision struct {
	// Main is the revision as clients know it. It rises by one per request that changes keys.
	Main int64
	// Sub counts the changes of one request, from 0.
	Sub int64
}

// Compare orders revisions from oldest to newest.
func (r Revision) Compare(o Revision) int {
	return cmp.Or(cmp.Compare(r.Main, o.Main), cmp.Compare(r.Sub, o.Sub))
}

func (r Revision) String() string { return fmt.Sprintf("%d.%d", r.Main, r.Sub) }

// Row is one change, as the key bucket holds it.
type Row struct {
	Revision
	// Tombstone is set if the change deleted the key.
	Tombstone bool
	// KeyValue is a marshalled mvccpb.KeyValue. In a tombstone, only its key is set. In a bump marker, KeyValue is empty.
	KeyValue []byte
}

// Marker reports whether the row is a bump marker: it has no key and only raises the revision.
func (r Row) Marker() bool { return len(r.KeyValue) == 0 && !r.Tombstone }

const (
	revisionSize = 8 + 1 + 8
	separator    = '_'
	tombstone    = 't'
)

// appendRevision appends r in the format that etcd uses for row keys and compact revisions.
func appendRevision(b []byte, r Revision) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(r.Main))
	b = append(b, separator)
	return binary.BigEndian.AppendUint64(b, uint64(r.Sub))
}

func parseRevision(b []byte) (Revision, error) {
	if len(b) != revisionSize || b[8] != separator {
		return Revision{}, damaged("%x is no revision", b)
	}
	r := Revision{int64(binary.BigEndian.Uint64(b)), int64(binary.BigEndian.Uint64(b[9:]))}
	if r.Main < 0 || r.Sub < 0 {
		return Revision{}, damaged("negative revision %v", r)
	}
	return r, nil
}

// appendKey appends the row's bbolt key to b: the revision, followed by 't' for a tombstone.
func (r Row) appendKey(b []byte) []byte {
	b = appendRevision(b, r.Revision)
	if r.Tombstone {
		b = append(b, tombstone)
	}
	return b
}

// parseRow decodes and checks an element of the key bucket. It also returns the etcd key that the row changes. Row.KeyValue points
// into the element's value.
func parseRow(key, value []byte) (row Row, changed []byte, err error) {
	if row.Tombstone = len(key) == revisionSize+1 && key[revisionSize] == tombstone; row.Tombstone {
		key = key[:revisionSize]
	}
	if row.Revision, err = parseRevision(key); err != nil {
		return row, nil, err
	}
	row.KeyValue = value
	changed, err = row.check()
	return row, changed, err
}

// check returns the key that the row changes, or nil for a bump marker. It returns ErrRow if etcd would not write the row.
func (r Row) check() ([]byte, error) {
	// Refuse revision 0 too, because etcd would not read such a row.
	if r.Main < 1 || r.Sub < 0 {
		return nil, fmt.Errorf("%w: no change has the revision %v", ErrRow, r.Revision)
	}
	if r.Marker() {
		return nil, nil
	}
	key, mod, err := scanKeyValue(r.KeyValue)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%w: the key-value of revision %v: %w", ErrRow, r.Revision, err)
	case len(key) == 0:
		return nil, fmt.Errorf("%w: no key at revision %v", ErrRow, r.Revision)
	case !r.Tombstone && mod != r.Main:
		return nil, fmt.Errorf("%w: a mod_revision of %d at revision %v", ErrRow, mod, r.Revision)
	}
	return key, nil
}

// Fields of mvccpb.KeyValue.
const (
	keyField protowire.Number = 1
	modField protowire.Number = 3
)

// scanKeyValue returns the key and the mod_revision of a marshalled mvccpb.KeyValue. The returned key is a subslice of b.
func scanKeyValue(b []byte) (key []byte, mod int64, err error) {
	err = fields(b, func(num protowire.Number, typ protowire.Type, value []byte) {
		switch {
		case num == keyField && typ == protowire.BytesType:
			key, _ = protowire.ConsumeBytes(value)
		case num == modField && typ == protowire.VarintType:
			v, _ := protowire.ConsumeVarint(value)
			mod = int64(v)
		}
	})
	return key, mod, err
}

// Fields of etcd's leasepb.Lease, all of them varints.
const (
	leaseID        protowire.Number = 1
	leaseTTL       protowire.Number = 2
	leaseRemaining protowire.Number = 3
)

func (l *Lease) marshal() (b []byte) {
	for i, v := range []int64{l.ID, l.TTL, l.Remaining} {
		if v != 0 {
			b = protowire.AppendTag(b, leaseID+protowire.Number(i), protowire.VarintType)
			b = protowire.AppendVarint(b, uint64(v))
		}
	}
	return b
}

func parseLease(b []byte) (l Lease, err error) {
	err = fields(b, func(num protowire.Number, typ protowire.Type, value []byte) {
		if typ != protowire.VarintType {
			return
		}
		v, _ := protowire.ConsumeVarint(value)
		switch num {
		case leaseID:
			l.ID = int64(v)
		case leaseTTL:
			l.TTL = int64(v)
		case leaseRemaining:
			l.Remaining = int64(v)
		}
	})
	return l, err
}

// fields passes each field of a message to the callback, with the bytes after the field's tag. It fails on a malformed message.
func fields(b []byte, visit func(num protowire.Number, typ protowire.Type, value []byte)) error {
	for len(b) > 0 {
		num, typ, n := protowire.ConsumeTag(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		if !num.IsValid() {
			return fmt.Errorf("a field of number %d", num)
		}
		b = b[n:]
		if n = protowire.ConsumeFieldValue(num, typ, b); n < 0 {
			return protowire.ParseError(n)
		}
		visit(num, typ, b)
		b = b[n:]
	}
	return nil
}
