package mvcc

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestWhatEachCallerMay(t *testing.T) {
	s := signedInStore(t)
	s.must(t, &pb.LeaseGrantRequest{ID: 8, TTL: 100}, &pb.LeaseGrantRequest{ID: 9, TTL: 100}, leasedPut("u1", 9))
	each := func(err error) [3]error { return [3]error{err, err, err} }
	denied, old := ErrPermissionDenied, ErrAuthOldRevision
	for name, c := range map[string]struct {
		caller *Caller
		// These are the errors for the login, the user's own keys, and the keys of others.
		want [3]error
		root error
	}{
		"the server":        {ServerItself, each(nil), nil},
		"root":              {&Caller{User: "root"}, each(nil), nil},
		"a user":            {&Caller{User: "u", Password: []byte("hash"), LoginRev: s.AuthRev}, [3]error{nil, nil, denied}, denied},
		"an earlier login":  {&Caller{User: "u", LoginRev: s.AuthRev - 1}, [3]error{nil, old, old}, denied},
		"a later login":     {&Caller{User: "u", LoginRev: s.AuthRev + 1}, [3]error{nil, old, old}, denied},
		"an old password":   {&Caller{User: "u", Password: []byte("old")}, each(ErrInvalidAuthToken), ErrInvalidAuthToken},
		"a removed user":    {&Caller{User: "gone", Password: []byte("hash")}, each(ErrInvalidAuthToken), ErrInvalidAuthToken},
		"an unknown name":   {&Caller{User: "gone"}, [3]error{nil, denied, denied}, ErrUserNotFound},
		"no name":           {&Caller{}, [3]error{nil, denied, denied}, ErrUserEmpty},
		"an invalid token":  {InvalidCaller, each(ErrInvalidAuthToken), ErrInvalidAuthToken},
		"without any login": {nil, each(ErrUserEmpty), ErrUserEmpty},
	} {
		t.Run(name, func(t *testing.T) {
			assertIs(t, s.CheckCaller(c.caller), c.want[0])
			assertIs(t, s.CheckRoot(c.caller), c.root)
			for i, lease := range []int64{8, 9, 7} {
				assertIs(t, s.CheckReadLease(c.caller, s.Lease(lease)), c.want[i])
				assertIs(t, s.CheckWriteLease(c.caller, s.Lease(lease)), c.want[i])
			}
			readable, err := s.Readable(c.caller)
			assertIs(t, err, c.want[1])
			for i, key := range []string{"u1", "secret"} {
				assertIs(t, s.CheckRead(c.caller, NewRange([]byte(key), nil)), c.want[i+1])
				assertIs(t, s.CheckWrite(c.caller, NewRange([]byte(key), nil)), c.want[i+1])
				assert.Equal(t, err == nil && (readable == nil || readable(key)), c.want[i+1] == nil)
			}
			open := NewIndex()
			assert.OK(t, open.CheckCaller(c.caller), open.CheckRoot(c.caller), open.CheckWrite(c.caller, Everything))
		})
	}
}

func TestEventsOfAnEntry(t *testing.T) {
	s := storeAfter(t, putValue("a", "1"), putValue("b", ""), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	events := func(e drivers.Entry, from int64) ([]*Event, error) { return s.Events(&e, from) }
	for i, e := range s.log.sorted() {
		got, err := events(e, int64(i+2))
		assert.OK(t, err)
		assert.Equal(t, len(got), []int{1, 1, 2}[i])
		assert.Equal(t, got[0].Prev().Main, []int64{0, 0, 2}[i])
		got, err = events(e, int64(i+3))
		assert.OK(t, err)
		assert.Equal(t, len(got), 0)

		e.Damaged, e.Value = true, nil // only the first entry has a value to lose
		_, err = events(e, 0)
		assert.Equal(t, err != nil, i == 0)
		e.Meta = e.Meta[:1]
		_, err = events(e, 0)
		assertIs(t, err, ErrBadEntry)
	}
}
