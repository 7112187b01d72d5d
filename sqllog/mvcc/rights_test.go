package mvcc

import (
	"errors"
	"math/rand/v2"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/adt"
)

// etcdCovers reports whether perms cover a key range. It uses an interval tree, as etcd does (server/auth/range_perm_cache.go).
func etcdCovers(perms []*authpb.Permission, key, end []byte) bool {
	tree := adt.NewIntervalTree()
	for _, p := range perms {
		interval := adt.NewBytesAffinePoint(p.Key)
		if len(p.RangeEnd) > 0 {
			interval = adt.NewBytesAffineInterval(p.Key, openEnd(p.RangeEnd))
		}
		tree.Insert(interval, struct{}{})
	}
	if len(end) == 0 {
		return tree.Intersects(adt.NewBytesAffinePoint(key))
	}
	return tree.Contains(adt.NewBytesAffineInterval(key, openEnd(end)))
}

func openEnd(end []byte) []byte {
	if len(end) == 1 && end[0] == 0 {
		return nil
	}
	return end
}

// TestRightsAsInEtcd compares random permissions and requests with etcd's interval tree.
func TestRightsAsInEtcd(t *testing.T) {
	r := rand.New(rand.NewPCG(15, 0))
	key := func() []byte {
		k := make([]byte, 1+r.IntN(2))
		for i := range k {
			k[i] = "\x00abcdef"[r.IntN(7)]
		}
		return k
	}
	yes := 0
	for range 50_000 {
		var perms []*authpb.Permission
		for range r.IntN(5) {
			p := &authpb.Permission{PermType: authpb.Permission_READ, Key: key()}
			if r.IntN(3) > 0 {
				p.RangeEnd = key()
			}
			if validRange(p) {
				perms = append(perms, p)
			}
		}
		b := NewIndex().Edit(false)
		b.applyRole(&Role{Role: &authpb.Role{Name: []byte("r"), KeyPermission: perms}})
		b.applyUser(&User{User: &authpb.User{Name: []byte("u"), Roles: []string{"r"}}})
		start, end := key(), []byte(nil)
		if r.IntN(3) > 0 {
			end = key()
		}
		if p := (&authpb.Permission{Key: start, RangeEnd: end}); !validRange(p) {
			continue // for an inverted range, etcd's answer depends on the shape of its tree
		}
		got := b.ix.rightsOf(b.ix.User("u")).read.cover(NewRange(start, end))
		if want := etcdCovers(perms, start, end); got != want {
			t.Fatalf("%v cover %q %q: %t, in etcd %t", perms, start, end, got, want)
		}
		if got {
			yes++
		}
	}
	if yes < 1000 {
		t.Errorf("only %d requests were permitted", yes)
	}
}

// signedIn returns a store with authentication on. The user "u" may read and write keys with the prefix "u".
func signedIn(t *testing.T) *Builder {
	t.Helper()
	own := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("u"), RangeEnd: []byte("v")}
	b, results := Evaluate(NewIndex(), Env{}, []any{
		&pb.AuthUserAddRequest{Name: "root"}, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"},
		&pb.AuthUserAddRequest{Name: "u", HashedPassword: "aGFzaA=="}, &pb.AuthRoleAddRequest{Name: "r"},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: own}, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"},
		&pb.PutRequest{Key: []byte("secret"), Value: []byte("1")}, &pb.LeaseGrantRequest{ID: 7, TTL: 100},
		&pb.PutRequest{Key: []byte("theirs"), Lease: 7},
		NewEnableAuth(),
	})
	for _, r := range results {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return b
}

func ops(requests ...any) []*pb.RequestOp {
	var all []*pb.RequestOp
	for _, r := range requests {
		op := &pb.RequestOp{}
		switch r := r.(type) {
		case *pb.PutRequest:
			op.Request = &pb.RequestOp_RequestPut{RequestPut: r}
		case *pb.RangeRequest:
			op.Request = &pb.RequestOp_RequestRange{RequestRange: r}
		case *pb.DeleteRangeRequest:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}
		case *pb.TxnRequest:
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: r}
		}
		all = append(all, op)
	}
	return all
}

// TestPermit checks which callers may make each request.
func TestPermit(t *testing.T) {
	l := newTestLog()
	b := signedIn(t)
	ix := b.Index(l.append(b.Entries()))
	u := &Caller{User: "u", Password: []byte("hash")}
	own, other := []byte("u1"), []byte("secret")
	for _, c := range []struct {
		name    string
		caller  *Caller
		request any
		want    error
	}{
		{"own put", u, &pb.PutRequest{Key: own}, nil},
		{"put of another", u, &pb.PutRequest{Key: other}, ErrPermissionDenied},
		{"nobody's put", nil, &pb.PutRequest{Key: own}, ErrUserEmpty},
		{"put with a bad token", InvalidCaller, &pb.PutRequest{Key: own}, ErrInvalidAuthToken},
		{"put with an old password", &Caller{User: "u", Password: []byte("old")}, &pb.PutRequest{Key: own}, ErrInvalidAuthToken},
		{"put after an old login", &Caller{User: "u", LoginRev: ix.AuthRev - 1}, &pb.PutRequest{Key: own}, ErrAuthOldRevision},
		{"put after a login that a restore has undone", &Caller{User: "u", LoginRev: ix.AuthRev + 1}, &pb.PutRequest{Key: own}, ErrAuthOldRevision},
		{"put after a login", &Caller{User: "u", LoginRev: ix.AuthRev}, &pb.PutRequest{Key: own}, nil},
		{"put by a certificate of nobody", &Caller{User: "x"}, &pb.PutRequest{Key: own}, ErrPermissionDenied},
		{"put on a lease of others", u, &pb.PutRequest{Key: own, Lease: 7}, ErrPermissionDenied},
		{"revoking a lease of others", u, &pb.LeaseRevokeRequest{ID: 7}, ErrPermissionDenied},
		{"granting a lease", u, &pb.LeaseGrantRequest{ID: 8, TTL: 9}, nil},
		{"nobody's lease", nil, &pb.LeaseGrantRequest{ID: 9, TTL: 9}, ErrUserEmpty},
		{"deleting all", u, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, ErrPermissionDenied},
		{"deleting the own", u, &pb.DeleteRangeRequest{Key: []byte("u"), RangeEnd: []byte("v"), PrevKv: true}, nil},
		{"a compare", u, &pb.TxnRequest{Compare: []*pb.Compare{{Key: other}}, Success: ops(&pb.PutRequest{Key: own})}, ErrPermissionDenied},
		{"the branch not taken", u, &pb.TxnRequest{Success: ops(&pb.PutRequest{Key: own}), Failure: ops(&pb.RangeRequest{Key: other})}, ErrPermissionDenied},
		{"a nested put", u, &pb.TxnRequest{Success: ops(&pb.TxnRequest{Failure: ops(&pb.PutRequest{Key: other})})}, ErrPermissionDenied},
		{"an own transaction", u, &pb.TxnRequest{Success: ops(&pb.PutRequest{Key: own}, &pb.RangeRequest{Key: own})}, nil},
		{"compacting", u, &pb.CompactionRequest{Revision: 2}, ErrPermissionDenied},
		{"reading the alarms", u, &pb.AlarmRequest{}, nil},
		{"raising an alarm", u, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}, ErrPermissionDenied},
		{"adding a user", u, &pb.AuthUserAddRequest{Name: "w"}, ErrPermissionDenied},
		{"turning it off", u, &DisableAuth{}, ErrPermissionDenied},
		{"deleting root", &Caller{User: "root"}, &pb.AuthUserDeleteRequest{Name: "root"}, ErrInvalidAuthMgmt},
		{"root's put", &Caller{User: "root"}, &pb.PutRequest{Key: other}, nil},
		{"the server's compaction", ServerItself, &pb.CompactionRequest{Revision: 2}, nil},
		{"root turning it off", &Caller{User: "root"}, &DisableAuth{}, nil},
	} {
		_, results := Evaluate(ix, Env{Callers: []*Caller{c.caller}, Values: l.values}, []any{c.request})
		if !errors.Is(results[0].Err, c.want) {
			t.Errorf("%s: %v, want %v", c.name, results[0].Err, c.want)
		}
	}
}

// Revoking a permission takes effect at once: the next request is denied, even in the same batch.
func TestPermitInOrder(t *testing.T) {
	l := newTestLog()
	b := signedIn(t)
	ix := b.Index(l.append(b.Entries()))
	u, root := &Caller{User: "u"}, &Caller{User: "root"}
	put := &pb.PutRequest{Key: []byte("u1")}
	b, results := Evaluate(ix, Env{Callers: []*Caller{u, root, u}}, []any{put, &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"}, put})
	if results[0].Err != nil || results[1].Err != nil || !errors.Is(results[2].Err, ErrPermissionDenied) {
		t.Errorf("got %v, %v, %v, want nil, nil, ErrPermissionDenied", results[0].Err, results[1].Err, results[2].Err)
	}
	if at := b.AuthChangedAt(); at != ix.Rev+1 {
		t.Errorf("the rights changed at revision %d, want %d", at, ix.Rev+1)
	}
}

// The log records the user who changed a key. The user's name does not affect the index.
func TestUserOfChange(t *testing.T) {
	l := newTestLog()
	b := signedIn(t)
	ix := b.Index(l.append(b.Entries()))
	u := &Caller{User: "u"}
	own := []byte("u1")
	b, _ = Evaluate(ix, Env{Callers: []*Caller{u, u, ServerItself}}, []any{
		&pb.PutRequest{Key: own, Value: []byte("v")}, &pb.DeleteRangeRequest{Key: own}, &pb.PutRequest{Key: own}})
	want := []string{"u", "u", ""}
	for i, e := range b.Entries() {
		r, err := Decode(&e)
		if err != nil || r.By != want[i] || len(r.Changes) != 1 || r.Changes[0].Key != "u1" {
			t.Errorf("entry %d: got user %q, changes %v, error %v, want the caller's name and one change of u1", i, r.By, r.Changes, err)
		}
	}
	after := b.Index(l.append(b.Entries()))
	if dump(l.load(t)) != dump(after) {
		t.Error("the loaded index differs")
	}
}

// Scrubbing preserves the authentication setting and the auth revision, even after authentication is turned off.
func TestAuthenticationStays(t *testing.T) {
	l := newTestLog()
	b := signedIn(t)
	ix := b.Index(l.append(b.Entries()))
	for _, on := range []bool{true, false} {
		if !on {
			b, _ = Evaluate(ix, Env{Callers: []*Caller{ServerItself}}, []any{&DisableAuth{}})
			ix = b.Index(l.append(b.Entries()))
		}
		b, _ = Evaluate(ix, Env{}, []any{&Barrier{}}) // the last entry is never scrubbed
		ix = b.Index(l.append(b.Entries()))
		pruned, freed := pruneAll(ix, 10)
		l.scrub(freed)
		loaded := l.load(t)
		if loaded.AuthEnabled() != on || loaded.AuthRev != ix.AuthRev || string(loaded.TokenKey()) != string(ix.TokenKey()) {
			t.Errorf("loaded: on %t, auth revision %d, want %t and %d", loaded.AuthEnabled(), loaded.AuthRev, on, ix.AuthRev)
		}
		ix = pruned
	}
}
