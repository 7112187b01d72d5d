package etcdfile

import (
	"bytes"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

var errLacks = errors.New("the database may lack a change")

// covers reports whether f provably has every change of the write-ahead log in dir. The log must not end before Meta.Index.
//
// etcd 3.4 stores Meta.Index only together with a change of keys or users, and early versions of 3.5 skip it for some requests. So
// their log can be ahead even after a clean stop. covers examines the entries after Meta.Index, which are called the tail:
//
//   - The keys in f are exactly those at Meta.Index. So a request for keys is harmless if it changes nothing when applied to f.
//   - Leases, alarms, members, compactions and "auth enable" may be newer than Meta.Index. f must agree with the last request for each of them.
//   - Any other request must only read, or belong to the version 2 API: see V2Keys.
func (f *File) covers(dir string) (bool, error) {
	var entries []entry
	wal, err := readWAL(dir, func(e entry) error {
		for len(entries) > 0 && entries[len(entries)-1].index >= e.index {
			entries = entries[:len(entries)-1]
		}
		if e.index > f.meta.Index && f.meta.Version == "" { // from 3.6 on, a tail always means a kill
			e.data = bytes.Clone(e.data)
			entries = append(entries, e)
		}
		return nil
	})
	if err != nil || wal.Last != f.meta.Index+uint64(len(entries)) {
		return false, err
	}
	t := tail{file: f, leases: map[int64]bool{}, alarms: map[alarm]bool{}, auth: f.meta.Auth.Enabled}
	for _, e := range entries {
		if err := t.add(e); errors.Is(err, errLacks) {
			return false, nil
		} else if err != nil {
			return false, err
		}
	}
	return t.agrees(), nil
}

type alarm struct {
	member uint64
	kind   pb.AlarmType
}

// tail collects the effects of the entries after Meta.Index.
type tail struct {
	file *File
	keys liveKeys // empty until a request needs them
	// leases and alarms say whether each lease or alarm exists after the tail's last request for it.
	leases map[int64]bool
	alarms map[alarm]bool
	auth   bool // whether authentication is enabled after the tail
}

// add returns errLacks if the file may lack the entry's change.
func (t *tail) add(e entry) error {
	if e.kind != normalEntry {
		return lacksUnless(t.hasMemberChange(e))
	}
	if _, v2 := parseV2(e); v2 || len(e.data) == 0 {
		return nil
	}
	var r pb.InternalRaftRequest
	if proto.Unmarshal(e.data, &r) != nil {
		return errLacks
	}
	switch m := &t.file.meta; {
	case r.LeaseGrant != nil:
		t.leases[r.LeaseGrant.ID] = true
	case r.Alarm != nil:
		if r.Alarm.Action != pb.AlarmRequest_GET && r.Alarm.Alarm != pb.AlarmType_NONE {
			t.alarms[alarm{r.Alarm.MemberID, r.Alarm.Alarm}] = r.Alarm.Action == pb.AlarmRequest_ACTIVATE
		}
	case r.AuthEnable != nil, r.AuthDisable != nil:
		t.auth = r.AuthEnable != nil
	case r.Compaction != nil:
		return lacksUnless(r.Compaction.Revision <= max(m.Compact, 0) || r.Compaction.Revision > m.Revision)
	case r.LeaseRevoke != nil, r.DeleteRange != nil, r.Txn != nil:
		return t.addForKeys(&r)
	case r.Range != nil, r.LeaseCheckpoint != nil, r.ClusterVersionSet != nil, r.ClusterMemberAttrSet != nil:
	case r.Authenticate != nil, r.AuthStatus != nil, r.AuthUserGet != nil, r.AuthUserList != nil, r.AuthRoleGet != nil, r.AuthRoleList != nil:
	default:
		return errLacks
	}
	return nil
}

// addForKeys is add for a request that may or may not change keys.
func (t *tail) addForKeys(r *pb.InternalRaftRequest) (err error) {
	if t.keys.leased == nil {
		if t.keys, err = t.file.liveKeys(); err != nil {
			return err
		}
	}
	switch {
	case r.LeaseRevoke != nil:
		t.leases[r.LeaseRevoke.ID] = false
		return lacksUnless(!t.keys.leased[r.LeaseRevoke.ID])
	case r.DeleteRange != nil:
		return lacksUnless(len(t.keys.between(r.DeleteRange.Key, r.DeleteRange.RangeEnd)) == 0)
	}
	return lacksUnless(!t.keys.changedBy(r.Txn))
}

func lacksUnless(harmless bool) error {
	if harmless {
		return nil
	}
	return errLacks
}

// hasMemberChange reports whether the file has the change in a raftpb.ConfChange. Its field numbers are 2 (type) and 3 (member).
func (t *tail) hasMemberChange(e entry) bool {
	const removeNode = 1
	change, _ := wireFields(e.data)
	m, id := &t.file.meta, change[3]
	listed := slices.ContainsFunc(m.Members, func(member Member) bool { return member.ID == id })
	return e.kind == confChangeEntry && (slices.Contains(m.Removed, id) || listed && change[2] != removeNode)
}

// agrees reports whether the file has the leases, the alarms and the state of authentication that the tail leaves.
func (t *tail) agrees() bool {
	leases, alarms := map[int64]bool{}, map[alarm]bool{}
	for _, l := range t.file.meta.Leases {
		leases[l.ID] = true
	}
	for _, a := range t.file.meta.Alarms {
		alarms[alarm{a.MemberID, a.Alarm}] = true
	}
	return within(t.leases, leases) && within(t.alarms, alarms) && t.auth == t.file.meta.Auth.Enabled
}

func within[K comparable](part, whole map[K]bool) bool {
	for key, exists := range part {
		if whole[key] != exists {
			return false
		}
	}
	return true
}
