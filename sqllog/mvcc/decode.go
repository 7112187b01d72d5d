package mvcc

import (
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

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
