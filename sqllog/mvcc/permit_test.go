package mvcc

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func signedInStore(t *testing.T) *testStore {
	b, log := signedIn(t), newTestLog()
	return &testStore{b.Index(log.append(b.Entries())), log}
}

func grantOf(kind authpb.Permission_Type, key, end string) *pb.AuthRoleGrantPermissionRequest {
	return &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}}
}

// The previous value is read, so a user who may only write must not get it.
func TestPreviousValueNeedsBothRights(t *testing.T) {
	s := signedInStore(t)
	s.must(t, grantOf(authpb.Permission_WRITE, "w", ""), grantOf(authpb.Permission_READ, "r", ""))
	for key, may := range map[string]map[bool]bool{"u": {false: true, true: true}, "w": {false: true}, "r": {}} {
		for _, prev := range []bool{false, true} {
			put, del := &pb.PutRequest{Key: []byte(key), PrevKv: prev}, &pb.DeleteRangeRequest{Key: []byte(key), PrevKv: prev}
			requests := []any{put, del, &pb.TxnRequest{Failure: ops(put)}, &pb.TxnRequest{Success: ops(&pb.TxnRequest{Success: ops(del)})}}
			for _, r := range requests {
				_, results := Evaluate(s.Index, Env{Callers: []*Caller{{User: "u"}}}, []any{r})
				assertIs(t, results[0].Err, map[bool]error{false: ErrPermissionDenied}[may[prev]])
			}
		}
	}
}

func TestPreviousValueIsReturned(t *testing.T) {
	s := storeAfter(t, putValue("k", "old"))
	r := s.ask(&pb.PutRequest{Key: []byte("k"), PrevKv: true})
	assert.OK(t, r.Err, Fetch(r.Fills, s.log.values))
	assert.Equal(t, string(r.Response.(*pb.PutResponse).PrevKv.Value), "old")
	assert.Equal(t, len(s.ask(&pb.PutRequest{Key: []byte("k"), PrevKv: true}).Fills), 0)
}

func TestRefusedChangesOfUsersAndRoles(t *testing.T) {
	s, longest := signedInStore(t), strings.Repeat("n", maxName)
	for _, c := range []struct {
		request any
		want    error
	}{
		{&pb.AuthUserDeleteRequest{Name: RootName}, ErrInvalidAuthMgmt},
		{&pb.AuthRoleDeleteRequest{Role: RootName}, ErrInvalidAuthMgmt},
		{&pb.AuthUserRevokeRoleRequest{Name: RootName, Role: RootName}, ErrInvalidAuthMgmt},
		{&pb.AuthUserRevokeRoleRequest{Name: RootName, Role: "r"}, ErrRoleNotGranted},
		{&pb.AuthUserRevokeRoleRequest{Name: "u", Role: RootName}, ErrRoleNotGranted},
		{&pb.AuthUserAddRequest{Name: longest}, nil},
		{&pb.AuthUserAddRequest{Name: longest + "n"}, ErrNameTooLong},
		{&pb.AuthRoleAddRequest{Name: longest}, nil},
		{&pb.AuthRoleAddRequest{Name: longest + "n"}, ErrNameTooLong},
		{&pb.AuthUserAddRequest{Name: "new", HashedPassword: "!"}, ErrBadPassword},
		{&pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: "!"}, ErrBadPassword},
		{&pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: "bmV3"}, nil},
		{&pb.AuthRoleGrantPermissionRequest{Name: "r"}, ErrPermissionNotGiven},
		{grantOf(authpb.Permission_READ, "", "a"), ErrInvalidAuthMgmt},
		{grantOf(authpb.Permission_READ, "a", "a"), ErrInvalidAuthMgmt},
		{grantOf(authpb.Permission_READ, "u", "w"), nil},
		{grantOf(authpb.Permission_READ, "a", "v"), nil},
		{grantOf(authpb.Permission_WRITE, "a", "v"), nil},
	} {
		before := s.AuthRev
		assertIs(t, s.do(c.request), c.want)
		assert.Equal(t, s.AuthRev-before, flag(c.want == nil))
	}
	assert.Equal(t, string(s.User("u").Password), "new")
	var granted []string
	for _, p := range s.Role("r").KeyPermission {
		granted = append(granted, fmt.Sprintf("%v %s-%s", p.PermType, p.Key, p.RangeEnd))
	}
	assert.Equal(t, strings.Join(granted, ", "), "WRITE a-v, READWRITE u-v, READ u-w")
}

func TestEachLimitAloneMakesAQuota(t *testing.T) {
	for _, q := range []Quota{{Bytes: 1}, {Keys: 1}, {WriteRate: 1}} {
		q.Prefix = "/a/"
		s := storeAfter(t, &q)
		assert.Equal(t, len(s.Quotas()), 1)
		s.must(t, &Quota{Prefix: q.Prefix})
		assert.Equal(t, len(s.Quotas()), 0)
	}
}

func TestAuthenticationNeedsRoot(t *testing.T) {
	s := storeAfter(t)
	assertIs(t, s.do(NewEnableAuth()), ErrNoRootUser)
	s.must(t, &pb.AuthUserAddRequest{Name: RootName})
	assertIs(t, s.do(NewEnableAuth()), ErrNoRootRole)
	assert.Equal(t, s.AuthEnabled(), false)
}

func TestRequestsWithoutKeysCheckTheCaller(t *testing.T) {
	s := signedInStore(t)
	for _, c := range []struct {
		caller  *Caller
		request any
		want    error
	}{
		{nil, &pb.TxnRequest{}, nil},
		{InvalidCaller, &pb.TxnRequest{}, ErrInvalidAuthToken},
		{nil, &pb.LeaseRevokeRequest{ID: 99}, ErrUserEmpty},
		{nil, &pb.AlarmRequest{Action: pb.AlarmRequest_GET}, ErrUserEmpty},
	} {
		_, results := Evaluate(s.Index, Env{Callers: []*Caller{c.caller}}, []any{c.request})
		assertIs(t, results[0].Err, c.want)
	}
}

func TestRevokingALeaseNeedsAllItsKeys(t *testing.T) {
	for key, want := range map[string]error{"a": ErrPermissionDenied, "u2": nil, "v": ErrPermissionDenied, "z": nil} {
		s := signedInStore(t)
		s.must(t, grantOf(authpb.Permission_WRITE, "x", "\x00"), &pb.LeaseGrantRequest{ID: 1, TTL: 9}, leasedPut("u1", 1), leasedPut(key, 1))
		_, results := Evaluate(s.Index, Env{Callers: []*Caller{{User: "u"}}}, []any{&pb.LeaseRevokeRequest{ID: 1}})
		assertIs(t, results[0].Err, want)
	}
}

// etcd's sort is stable for a few permissions.
func TestPermissionsWithOneKeyStayInTheOrderOfTheirGrants(t *testing.T) {
	s := signedInStore(t)
	s.must(t, grantOf(authpb.Permission_READ, "u", "w"))
	assert.Equal(t, string(s.Role("r").KeyPermission[1].RangeEnd), "w")
}
