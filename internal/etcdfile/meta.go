package etcdfile

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// StorageVersion is the storage version to write when the reader's etcd version is unknown. etcd 3.6 refuses any newer storage version.
// etcd 3.7 accepts 3.6.0, and upgrades the file once the whole cluster runs 3.7.
//
// When you write this version, set Meta.ClusterVersion to 3.6.0 or leave it empty. etcd does not start if the file's cluster version is
// newer than etcd itself.
const StorageVersion = "3.6.0"

// Meta is a file's content other than rows.
type Meta struct {
	// Compact is the compact revision, or -1 if there was no compaction. The file has no rows for compacted versions.
	Compact int64
	// Revision is the current revision as etcd computes it: the maximum of 1, Compact and the last row's revision. Writer.Finish also
	// accepts 0, and then does not check this field.
	Revision int64

	// Index is the consistent index: the Raft index of the last entry applied to the file. It is 0 if unknown, as in a new etcd.
	Index uint64
	// Term is the Raft term of the entry at Index. It is 0 in a file of etcd 3.4.
	Term uint64
	// ConfState is a raftpb.ConfState in JSON; nil in a file of etcd 3.4.
	ConfState []byte
	// Version is the storage version, such as 3.6.0. It is empty in files of etcd 3.5 and earlier.
	Version string
	// ClusterVersion is the etcd version that all members support. It is empty if the file does not store it.
	// Meta does not record whether a downgrade is in progress.
	ClusterVersion string

	// Members is sorted by the hex string of the ID. Removed lists the member IDs that must not rejoin. A snapshot restore clears both.
	Members []Member
	Removed []uint64
	Leases  []Lease // sorted by id, compared as uint64
	Alarms  []*pb.AlarmMember
	Auth    Auth

	// Quotas holds Keelson's quotas by prefix, in an encoding that this package does not know. The file keeps their order.
	Quotas [][]byte
	// Lineage says which store the file comes from, in another such encoding. It is nil if the file does not say.
	Lineage []byte
	// Owner says that the store has taken over from another one, in a third such encoding. It is nil for any other store.
	Owner []byte
}

// Member is a member of the cluster, as etcd writes it in JSON.
type Member struct {
	ID         uint64   `json:"id"`
	PeerURLs   []string `json:"peerURLs"`
	IsLearner  bool     `json:"isLearner,omitempty"`
	Name       string   `json:"name,omitempty"`
	ClientURLs []string `json:"clientURLs,omitempty"`
}

// Lease describes an etcd lease. It does not list the attached keys: each key's row stores the lease ID.
type Lease struct {
	ID int64
	// TTL is the granted time to live in seconds.
	TTL int64
	// Remaining is the seconds left at the last checkpoint, or 0 if there was no checkpoint.
	Remaining int64
}

// Auth is etcd's authentication state.
type Auth struct {
	Enabled bool
	// Revision starts at 1 and rises with each change of the authentication state. It is 0 if the file stores no such revision.
	Revision uint64
	Users    []*authpb.User // sorted by name
	Roles    []*authpb.Role // sorted by name
}

// Complete fills in what a recent etcd expects, and returns m. A file of etcd 3.4 has no term, members or version. Data from kine or from
// a backup have no Raft state at all. Any state will do, because a restore starts a new Raft log.
func (m *Meta) Complete() *Meta {
	m.Version = StorageVersion
	m.ClusterVersion = cmp.Or(m.ClusterVersion, StorageVersion)
	m.Index = cmp.Or(m.Index, uint64(m.Revision))
	m.Term = cmp.Or(m.Term, 1)
	m.Auth.Revision = max(m.Auth.Revision, 1)
	if len(m.ConfState) == 0 {
		m.ConfState = []byte(`{"voters":[1],"auto_leave":false}`)
	}
	return m
}

// etcd's buckets.
const (
	keyBucket     = "key"
	metaBucket    = "meta"
	leaseBucket   = "lease"
	alarmBucket   = "alarm"
	clusterBucket = "cluster"
	membersBucket = "members"
	removedBucket = "members_removed"
	authBucket    = "auth"
	usersBucket   = "authUsers"
	rolesBucket   = "authRoles"
)

// quotaBucket is Keelson's own. etcd ignores it. A file without quotas does not have it.
const quotaBucket = "keelsonQuotas"

// lineageBucket is Keelson's own too. It has up to two keys.
const lineageBucket, lineageKey, ownerKey = "keelsonLineage", "v1", "v1-owner"

// Keys in the bucket meta.
const (
	scheduledKey = "scheduledCompactRev"
	finishedKey  = "finishedCompactRev"
	indexKey     = "consistent_index"
	termKey      = "term"           // since 3.5
	confStateKey = "confState"      // since 3.5
	versionKey   = "storageVersion" // since 3.6
)

// Keys in the buckets auth and cluster.
const (
	authEnabledKey    = "authEnabled"
	authRevisionKey   = "authRevision"
	clusterVersionKey = "clusterVersion"
)

// plainBuckets returns all of etcd's buckets except "meta". That bucket is written last, to mark a file as complete.
func plainBuckets() []string {
	return []string{
		keyBucket, leaseBucket, alarmBucket, clusterBucket, membersBucket, removedBucket,
		authBucket, usersBucket, rolesBucket,
	}
}

// state collects the results of a scan.
type state struct {
	meta      Meta
	scheduled int64 // revision of the scheduled compaction, or 0
	last      int64 // main revision of the last row
}

// decode reads an element of a bucket other than "key". It ignores unknown buckets and keys.
func (s *state) decode(bucket string, e element) error {
	switch bucket {
	case metaBucket:
		return s.decodeMeta(e)
	case leaseBucket:
		return s.decodeLease(e)
	case alarmBucket:
		a := &pb.AlarmMember{}
		s.meta.Alarms = append(s.meta.Alarms, a)
		return unmarshal(e.key, a)
	case quotaBucket:
		s.meta.Quotas = append(s.meta.Quotas, bytes.Clone(e.value))
	case lineageBucket:
		switch string(e.key) {
		case lineageKey:
			s.meta.Lineage = bytes.Clone(e.value)
		case ownerKey:
			s.meta.Owner = bytes.Clone(e.value)
		}
	case clusterBucket:
		if string(e.key) == clusterVersionKey {
			s.meta.ClusterVersion = string(e.value)
		}
	case membersBucket:
		return s.decodeMember(e)
	case removedBucket:
		id, err := parseMember(e.key)
		s.meta.Removed = append(s.meta.Removed, id)
		return err
	case authBucket, usersBucket, rolesBucket:
		return s.decodeAuth(bucket, e)
	}
	return nil
}

func (s *state) decodeMeta(e element) (err error) {
	switch string(e.key) {
	case scheduledKey, finishedKey:
		r, err := parseRevision(e.value)
		if string(e.key) == scheduledKey {
			s.scheduled = r.Main
		} else {
			s.meta.Compact = r.Main
		}
		return err
	case indexKey:
		s.meta.Index, err = parseNumber(e.value)
	case termKey:
		s.meta.Term, err = parseNumber(e.value)
	case confStateKey:
		s.meta.ConfState = bytes.Clone(e.value)
		if !json.Valid(e.value) {
			return damaged("a conf state that is not JSON")
		}
	case versionKey:
		s.meta.Version = string(e.value)
	}
	return err
}

func (s *state) decodeLease(e element) error {
	id, err := parseNumber(e.key)
	if err != nil {
		return err
	}
	l, err := parseLease(e.value)
	if err != nil || l.ID != int64(id) {
		return damaged("no lease at %x", e.key)
	}
	s.meta.Leases = append(s.meta.Leases, l)
	return nil
}

func (s *state) decodeMember(e element) error {
	id, err := parseMember(e.key)
	if err != nil {
		return err
	}
	m := Member{ID: id}
	if err := json.Unmarshal(e.value, &m); err != nil || m.ID != id {
		return damaged("no member at %q", e.key)
	}
	s.meta.Members = append(s.meta.Members, m)
	return nil
}

func parseMember(key []byte) (uint64, error) {
	id, err := strconv.ParseUint(string(key), 16, 64)
	if err != nil {
		return 0, damaged("%q is no member's id", key)
	}
	return id, nil
}

func (s *state) decodeAuth(bucket string, e element) (err error) {
	a := &s.meta.Auth
	switch {
	case bucket == usersBucket:
		u := &authpb.User{}
		a.Users = append(a.Users, u)
		return unmarshal(e.value, u)
	case bucket == rolesBucket:
		r := &authpb.Role{}
		a.Roles = append(a.Roles, r)
		return unmarshal(e.value, r)
	case string(e.key) == authEnabledKey:
		a.Enabled = bytes.Equal(e.value, []byte{1})
	case string(e.key) == authRevisionKey:
		a.Revision, err = parseNumber(e.value)
	}
	return err
}

func unmarshal(b []byte, m proto.Message) error {
	if err := proto.Unmarshal(b, m); err != nil {
		return damaged("%T: %v", m, err)
	}
	return nil
}

func parseNumber(b []byte) (uint64, error) {
	if len(b) != 8 {
		return 0, damaged("%x is no number", b)
	}
	return binary.BigEndian.Uint64(b), nil
}

// putMeta writes the parts of m that belong outside the bucket "meta". It does not modify m.
func (w *Writer) putMeta(m *Meta) error {
	if len(m.ConfState) > 0 && !json.Valid(m.ConfState) {
		return w.fail(fmt.Errorf("%w: a conf state that is not JSON", ErrMeta))
	}
	byID := func(a, b Lease) int { return cmp.Compare(uint64(a.ID), uint64(b.ID)) }
	for _, l := range slices.SortedFunc(slices.Values(m.Leases), byID) {
		if err := w.put(leaseBucket, number(uint64(l.ID)), l.marshal()); err != nil {
			return err
		}
	}
	for _, put := range []func(*Meta) error{w.putMembers, w.putAlarms, w.putAuth, w.putQuotas, w.putLineage, w.putOwner} {
		if err := put(m); err != nil {
			return err
		}
	}
	if m.ClusterVersion == "" {
		return w.err
	}
	return w.put(clusterBucket, []byte(clusterVersionKey), []byte(m.ClusterVersion))
}

func (w *Writer) putMembers(m *Meta) error {
	for i := range m.Members {
		value, err := json.Marshal(&m.Members[i])
		if err != nil {
			return w.fail(fmt.Errorf("%w: member: %w", ErrMeta, err))
		}
		if err := w.put(membersBucket, memberKey(m.Members[i].ID), value); err != nil {
			return err
		}
	}
	for _, id := range m.Removed {
		if err := w.put(removedBucket, memberKey(id), []byte("removed")); err != nil {
			return err
		}
	}
	return nil
}

// putAlarms writes each alarm as a key without a value.
func (w *Writer) putAlarms(m *Meta) error {
	for _, a := range m.Alarms {
		if err := w.putMessage(alarmBucket, a, func(b []byte) ([]byte, []byte) { return b, nil }); err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) putAuth(m *Meta) error {
	if m.Auth.Enabled {
		if err := w.put(authBucket, []byte(authEnabledKey), []byte{1}); err != nil {
			return err
		}
	}
	if m.Auth.Revision > 0 {
		if err := w.put(authBucket, []byte(authRevisionKey), number(m.Auth.Revision)); err != nil {
			return err
		}
	}
	for _, u := range m.Auth.Users {
		if err := w.putMessage(usersBucket, u, func(b []byte) ([]byte, []byte) { return u.Name, b }); err != nil {
			return err
		}
	}
	for _, r := range m.Auth.Roles {
		if err := w.putMessage(rolesBucket, r, func(b []byte) ([]byte, []byte) { return r.Name, b }); err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) putQuotas(m *Meta) error {
	for i, q := range m.Quotas {
		if err := w.put(quotaBucket, number(uint64(i)), q); err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) putOwner(m *Meta) error {
	if len(m.Owner) == 0 {
		return nil
	}
	return w.put(lineageBucket, []byte(ownerKey), m.Owner)
}

func (w *Writer) putLineage(m *Meta) error {
	if len(m.Lineage) == 0 {
		return nil
	}
	return w.put(lineageBucket, []byte(lineageKey), m.Lineage)
}

// putMessage marshals m and writes it. The callback turns the marshalled bytes into the key and the value.
func (w *Writer) putMessage(bucket string, m proto.Message, place func([]byte) (key, value []byte)) error {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return w.fail(fmt.Errorf("%w: %s: %w", ErrMeta, bucket, err))
	}
	key, value := place(b)
	if len(key) == 0 {
		return w.fail(fmt.Errorf("%w: an empty key in %s", ErrMeta, bucket))
	}
	return w.put(bucket, key, value)
}

// putState writes the bucket "meta".
func (w *Writer) putState(m *Meta) error {
	state := map[string][]byte{confStateKey: m.ConfState, versionKey: []byte(m.Version)}
	if m.Compact >= 0 {
		state[scheduledKey] = appendRevision(nil, Revision{Main: m.Compact})
		state[finishedKey] = state[scheduledKey]
	}
	if m.Index > 0 { // without an index, etcd writes no term either
		state[indexKey] = number(m.Index)
		if m.Term > 0 {
			state[termKey] = number(m.Term)
		}
	}
	for key, value := range state {
		if len(value) == 0 {
			continue
		}
		if err := w.put(metaBucket, []byte(key), value); err != nil {
			return err
		}
	}
	return nil
}

// number encodes an id or a counter as etcd does.
func number(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// memberKey is a member's id as etcd prints it.
func memberKey(id uint64) []byte { return strconv.AppendUint(nil, id, 16) }
