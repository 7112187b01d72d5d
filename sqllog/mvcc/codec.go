package mvcc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// The kinds of entries in the log. These numbers are stored on disk, so never reuse a number.
const (
	// KindPut is one put: a version of a key, and its value.
	KindPut uint8 = 1
	// KindDelete holds many tombstones of one revision, with ascending keys and consecutive sub revisions. So deleting a million keys
	// takes only a few hundred entries.
	KindDelete uint8 = 2
	// KindLease holds the whole state of a lease after a grant, a checkpoint or a renewal.
	KindLease uint8 = 3
	// KindLeaseRevoked ends a lease.
	KindLeaseRevoked uint8 = 4
	// KindCompaction moves the compact revision.
	KindCompaction uint8 = 5
	// KindAlarm raises or disarms an alarm of a member.
	KindAlarm uint8 = 6
	// KindBarrier changes no data. Appending a barrier proves that the log is writable, and confirms where the log ends. If a barrier's
	// Meta is the byte 1, the log was restored from a snapshot. Such a log lacks the history up to the snapshot's compact revision.
	// A Meta that starts with the byte 2 holds the store's Identity, and one that starts with 3 the cluster's WantedSize.
	// One that starts with 4 holds a Rest. Those that start with 5 and 6 hold the lineage, 7 an Inventory, 8 the text of a SwapTrust,
	// and 9 the Standby record of an Owner.
	KindBarrier uint8 = 7
	// KindMember holds the whole state of the founder, the log's first member. A single server's log has no other member.
	KindMember uint8 = 8
	// KindUser holds the whole state of a user, or the user's removal. It also holds the auth revision of the change.
	KindUser uint8 = 9
	// KindRole is like KindUser, for a role.
	KindRole uint8 = 10
	// KindJoined holds the whole state of a member other than the founder. It is also used for the permanent removal of any member.
	// KindJoined is a separate kind so that Keelson versions without cluster support refuse the log. Such a version assumes that every
	// KindMember entry describes the local server.
	KindJoined uint8 = 11
	// KindMarker raises the revision and changes no key.
	KindMarker uint8 = 12
	// KindAuth turns authentication on or off. Keelson versions without authentication do not know this kind, so they refuse the log.
	// Otherwise they would show all data to every client.
	KindAuth uint8 = 13
	// KindPutBy and KindDeleteBy are KindPut and KindDelete with the name of the user who made the change. A KindPutBy may name a
	// certificate instead (origin.go).
	KindPutBy    uint8 = 14
	KindDeleteBy uint8 = 15
	// KindQuota holds all limits of a quota. An entry without limits removes the quota. Keelson versions without quotas do not know
	// this kind, so they refuse the log. Otherwise they would ignore the limits.
	KindQuota uint8 = 16
	// KindStandby holds the record of a store that copies another one. Keelson versions without standbys do not know this kind, so they
	// refuse the log. Otherwise they would serve the copy as if it were the store.
	KindStandby uint8 = 17
)

// maxDeleteMeta limits the size of a KindDelete entry, so that every driver can store it.
const maxDeleteMeta = 64 << 10

// ErrBadEntry means that a log entry cannot be decoded.
var ErrBadEntry = errors.New("mvcc: malformed log entry")

func appendPut(buf []byte, key string, v *Version) []byte {
	buf = appendInts(buf, v.Main, int64(v.Sub), v.Main-v.Create, v.Count, v.Lease, int64(v.Size))
	return append(buf, key...)
}

func decodePut(meta []byte) (key string, v Version, err error) {
	d := decoder{buf: meta}
	v.Main = d.int()
	v.Sub = int32(d.int())
	v.Create = v.Main - d.int()
	v.Count = d.int()
	v.Lease = d.int()
	v.Size = int32(d.int())
	key = string(d.buf)
	if d.bad || v.Count <= 0 || key == "" {
		return "", v, fmt.Errorf("%w: put", ErrBadEntry)
	}
	return key, v, nil
}

// appendDelete encodes as many keys as fit into one entry. It returns the extended buffer and the number of keys encoded.
func appendDelete(buf []byte, main int64, sub int32, keys []string) ([]byte, int) {
	body, n, prev := make([]byte, 0, 256), 0, ""
	for _, k := range keys {
		if n > 0 && len(body)+len(k) > maxDeleteMeta {
			break
		}
		shared := 0
		for shared < len(prev) && shared < len(k) && prev[shared] == k[shared] {
			shared++
		}
		body = binary.AppendUvarint(body, uint64(shared))
		body = binary.AppendUvarint(body, uint64(len(k)-shared))
		body = append(body, k[shared:]...)
		prev = k
		n++
	}
	buf = appendInts(buf, main, int64(sub), int64(n))
	return append(buf, body...), n
}

// decodeDelete also returns the bytes after the last key: see appendOrigin.
func decodeDelete(meta []byte) (main int64, sub int32, keys []string, origin []byte, err error) {
	d := decoder{buf: meta}
	main, sub = d.int(), int32(d.int())
	n := d.int()
	if d.bad || n <= 0 || n > int64(len(d.buf)) {
		return 0, 0, nil, nil, fmt.Errorf("%w: delete", ErrBadEntry)
	}
	keys = make([]string, 0, n)
	prev := ""
	for range n {
		shared, rest := d.int(), d.int()
		if d.bad || shared < 0 || shared > int64(len(prev)) || rest < 0 || rest > int64(len(d.buf)) || shared+rest == 0 {
			return 0, 0, nil, nil, fmt.Errorf("%w: delete", ErrBadEntry)
		}
		prev = prev[:shared] + string(d.buf[:rest])
		d.buf = d.buf[rest:]
		keys = append(keys, prev)
	}
	return main, sub, keys, d.buf, nil
}

// withUser adds a user's name to a put or delete entry, and returns the new Kind and Meta. An empty name changes nothing.
func withUser(user string, kind uint8, meta []byte) (uint8, []byte) {
	if user == "" {
		return kind, meta
	}
	by := KindPutBy
	if kind == KindDelete {
		by = KindDeleteBy
	}
	named := make([]byte, 0, len(meta)+len(user)+binary.MaxVarintLen32)
	named = append(binary.AppendUvarint(named, uint64(len(user))), user...)
	return by, append(named, meta...)
}

// withoutUser is the inverse of withUser. For an entry without a user name, it returns e.Kind and e.Meta unchanged.
func withoutUser(e *drivers.Entry) (user string, kind uint8, meta []byte, err error) {
	switch e.Kind {
	case KindPutBy:
		kind = KindPut
	case KindDeleteBy:
		kind = KindDelete
	default:
		return "", e.Kind, e.Meta, nil
	}
	d := decoder{buf: e.Meta}
	n := d.int()
	if d.bad || n <= 0 || n > int64(len(d.buf)) {
		return "", 0, nil, fmt.Errorf("%w: the user of a change", ErrBadEntry)
	}
	return string(d.buf[:n]), kind, d.buf[n:], nil
}

func appendInts(buf []byte, ints ...int64) []byte {
	for _, i := range ints {
		buf = binary.AppendUvarint(buf, uint64(i))
	}
	return buf
}

func decodeInts(meta []byte, into ...*int64) error {
	d := decoder{buf: meta}
	for _, p := range into {
		*p = d.int()
	}
	if d.bad || len(d.buf) != 0 {
		return ErrBadEntry
	}
	return nil
}

// encodeAuth encodes a change of a user or role. For a removal, m holds only the name.
func encodeAuth(c AuthChange, m proto.Message) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.MarshalAppend(appendInts(nil, c.AuthRev, flag(c.Removed)), m)
}

func decodeAuth(e *drivers.Entry, into proto.Message) (AuthChange, error) {
	d := decoder{buf: e.Meta}
	rev, removed := d.int(), d.int()
	if err := proto.Unmarshal(d.buf, into); err != nil || d.bad || rev < 2 || removed < 0 || removed > 1 {
		return AuthChange{}, fmt.Errorf("%w: user or role", ErrBadEntry)
	}
	return AuthChange{rev, removed == 1, e.Position}, nil
}

func decodeUser(e *drivers.Entry) (*User, error) {
	u := &User{User: new(authpb.User)}
	var err error
	if u.AuthChange, err = decodeAuth(e, u.User); err == nil && len(u.Name) == 0 {
		err = fmt.Errorf("%w: user", ErrBadEntry)
	}
	return u, err
}

func decodeRole(e *drivers.Entry) (*Role, error) {
	r := &Role{Role: new(authpb.Role)}
	var err error
	if r.AuthChange, err = decodeAuth(e, r.Role); err == nil && len(r.Name) == 0 {
		err = fmt.Errorf("%w: role", ErrBadEntry)
	}
	return r, err
}

func encodeAuthentication(a *Authentication) []byte {
	return append(appendInts(nil, a.AuthRev, flag(a.Enabled)), a.Key...)
}

func decodeAuthentication(e *drivers.Entry) (*Authentication, error) {
	d := decoder{buf: e.Meta}
	rev, on := d.int(), d.int()
	if d.bad || rev < 1 || on < 0 || on > 1 {
		return nil, fmt.Errorf("%w: authentication", ErrBadEntry)
	}
	return &Authentication{Enabled: on == 1, Key: d.buf, AuthChange: AuthChange{rev, on == 0, e.Position}}, nil
}

// decoder reads varints from a buffer. The field "bad" is set at the first failure, and stays set.
type decoder struct {
	buf []byte
	bad bool
}

func (d *decoder) int() int64 {
	u, n := binary.Uvarint(d.buf)
	if n <= 0 {
		d.bad, d.buf = true, nil
		return 0
	}
	d.buf = d.buf[n:]
	return int64(u)
}

// Record is a decoded log entry.
type Record struct {
	// Changes are the changes of keys, without their previous versions.
	Changes []Event
	// Lease is the state of a lease that was granted, renewed or checkpointed.
	Lease *Lease
	// Revoked is the id of a lease that ended.
	Revoked int64
	// Compact is a new compact revision.
	Compact int64
	// Marker is a revision at which no key changed.
	Marker int64
	// Alarm is an alarm that changed. Raised is true if it was raised, and false if it was disarmed.
	Alarm  *Alarm
	Raised bool
	// Member is the new state of a member, or its removal.
	Member *Member
	// User or Role is a user or role that was changed or removed.
	User *User
	Role *Role
	// Auth is set if the entry turns authentication on or off.
	Auth *Authentication
	// Quota is a quota that was set. If it has no limits, it was removed.
	Quota *Quota
	// By is the name of the user who made the changes. It is empty if authentication was off, or if the server itself made them.
	By string
	// Certificate is the name in the client's certificate, if the changes were made without authentication and the entry records it.
	Certificate string
	// Cause says why the keys were deleted.
	Cause Cause
}

// changesKeys reports whether entries of this kind are puts or deletes.
func changesKeys(kind uint8) bool {
	return kind == KindPut || kind == KindPutBy || kind == KindDelete || kind == KindDeleteBy
}

// lacksValue reports whether v, a change in the entry e, has lost its value. The meta alone tells that a value is empty.
func lacksValue(e *drivers.Entry, v *Version) bool { return e.Damaged && v.Size > 0 }

func errDamaged(e *drivers.Entry) error {
	return &drivers.DamagedValues{Positions: []int64{e.Position}}
}

// Decode decodes an entry. It returns ErrBadEntry if the entry is malformed.
func Decode(e *drivers.Entry) (Record, error) {
	var r Record
	err := r.decode(e)
	return r, err
}

// decode is like Decode, but reuses the memory of r.Changes.
func (r *Record) decode(e *drivers.Entry) error {
	*r = Record{Changes: r.Changes[:0]}
	by, kind, meta, err := withoutUser(e)
	if err != nil {
		return err
	}
	r.By, r.Certificate = splitSigner(e.Meta, by)
	switch kind {
	case KindPut:
		ev := Event{Value: e.Value}
		ev.Key, ev.Version, err = decodePut(meta)
		ev.Position = e.Position
		r.Changes = append(r.Changes, ev)
	case KindDelete:
		main, sub, keys, origin, derr := decodeDelete(meta)
		r.Changes = slices.Grow(r.Changes, len(keys))
		for i, k := range keys {
			r.Changes = append(r.Changes, Event{Key: k, Version: Version{Main: main, Sub: sub + int32(i), Position: e.Position}})
		}
		if err = derr; err == nil {
			r.Cause, r.Certificate, err = decodeOrigin(origin)
		}
	case KindLease:
		r.Lease = &Lease{position: e.Position}
		err = decodeInts(e.Meta, &r.Lease.ID, &r.Lease.TTL, &r.Lease.Remaining)
	case KindLeaseRevoked:
		err = decodeInts(e.Meta, &r.Revoked)
	case KindCompaction:
		err = decodeInts(e.Meta, &r.Compact)
	case KindAlarm:
		var member, alarm, on int64
		err = decodeInts(e.Meta, &member, &alarm, &on)
		r.Alarm, r.Raised = &Alarm{uint64(member), int32(alarm), e.Position}, on == 1
	case KindMember, KindJoined:
		r.Member, err = decodeMember(e)
	case KindUser:
		r.User, err = decodeUser(e)
	case KindRole:
		r.Role, err = decodeRole(e)
	case KindAuth:
		r.Auth, err = decodeAuthentication(e)
	case KindQuota:
		r.Quota = new(Quota)
		*r.Quota, err = DecodeQuota(e.Meta)
	case KindMarker:
		err = decodeInts(e.Meta, &r.Marker)
	case KindStandby:
		if _, ok := decodeStandby(e.Meta); !ok {
			err = fmt.Errorf("%w: standby", ErrBadEntry)
		}
	case KindBarrier:
	default:
		err = fmt.Errorf("%w: unknown kind %d", ErrBadEntry, e.Kind)
	}
	return err
}
