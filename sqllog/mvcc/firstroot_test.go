package mvcc

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
)

func TestFirstRootTurnsAuthenticationOn(t *testing.T) {
	first := func(hash string) *FirstRoot { return &FirstRoot{EnableAuth: *NewEnableAuth(), Hash: []byte(hash)} }
	for name, c := range map[string]struct {
		before []any
		hash   string // root's in the end
	}{
		"empty":        {nil, "new"},
		"keys":         {[]any{&pb.PutRequest{Key: []byte("k")}}, "new"},
		"twice":        {[]any{first("old")}, "old"},
		"turned off":   {[]any{first("old"), &DisableAuth{}}, "old"},
		"root deleted": {[]any{first("old"), &DisableAuth{}, &pb.AuthUserDeleteRequest{Name: RootName}, &pb.AuthRoleDeleteRequest{Role: RootName}}, "new"},
		"another user": {[]any{&pb.AuthUserAddRequest{Name: "ann"}}, "new"},
		"a role":       {[]any{&pb.AuthRoleAddRequest{Name: "app"}}, "new"},
		"no role root": {[]any{&pb.AuthUserAddRequest{Name: RootName, HashedPassword: "b2xk"}}, "old"},
	} {
		requests, env := append(c.before, first("new")), Env{}
		for range requests {
			env.Callers = append(env.Callers, ServerItself)
		}
		b, results := Evaluate(NewIndex(), env, requests)
		for _, r := range results {
			if r.Err != nil {
				t.Fatalf("%s: %v", name, r.Err)
			}
		}
		ix, hash := b.Index(drivers.End{}), ""
		if root := ix.User(RootName); root != nil && root.Has(RootName) && ix.Role(RootName) != nil {
			hash = string(root.Password)
		}
		if hash != c.hash || !ix.AuthEnabled() || len(ix.TokenKey()) == 0 {
			t.Errorf("%s: got the hash %q and authentication %v, want %q and true", name, hash, ix.AuthEnabled(), c.hash)
		}
	}
}
