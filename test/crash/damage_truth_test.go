package crash

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

// truth is what a store must hold after some requests. It is computed from the requests alone, and never changes.
type truth struct {
	rev, compacted int64
	events         []*mvccpb.Event // the whole history, with the previous values
	leases         []int64         // ascending; a lease's ID is also its TTL
	users          []string        // ascending; each has a role and a password of its name, and may read the prefix of its name
}

// at returns the keys of a revision in ascending order.
func (t truth) at(rev int64) []*mvccpb.KeyValue {
	live := map[string]*mvccpb.KeyValue{}
	for _, e := range t.events {
		switch {
		case e.Kv.ModRevision > rev:
		case e.Type == mvccpb.Event_DELETE:
			delete(live, string(e.Kv.Key))
		default:
			live[string(e.Kv.Key)] = e.Kv
		}
	}
	var kvs []*mvccpb.KeyValue
	for _, key := range slices.Sorted(maps.Keys(live)) {
		kvs = append(kvs, live[key])
	}
	return kvs
}

// get returns the present version of a key, or nil.
func (t truth) get(key string) *mvccpb.KeyValue {
	for _, e := range slices.Backward(t.events) {
		if string(e.Kv.Key) == key {
			if e.Type == mvccpb.Event_DELETE {
				break
			}
			return e.Kv
		}
	}
	return nil
}

// since returns the events after a revision.
func (t truth) since(rev int64) []*mvccpb.Event {
	return slices.DeleteFunc(slices.Clone(t.events), func(e *mvccpb.Event) bool { return e.Kv.ModRevision <= rev })
}

// edit is a put, or a delete if it has no value.
type edit struct {
	key   string
	value []byte
	lease int64
}

// with returns the truth after a transaction. Each edit must change a different key.
func (t truth) with(edits ...edit) truth {
	t.rev++
	t.events = slices.Clip(t.events)
	for _, c := range edits {
		kv := &mvccpb.KeyValue{Key: []byte(c.key), ModRevision: t.rev}
		e := &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: kv, PrevKv: t.get(c.key)}
		if c.value != nil {
			e.Type, kv.Value, kv.Lease, kv.CreateRevision, kv.Version = mvccpb.Event_PUT, c.value, c.lease, t.rev, 1
			if e.PrevKv != nil {
				kv.CreateRevision, kv.Version = e.PrevKv.CreateRevision, e.PrevKv.Version+1
			}
		}
		t.events = append(t.events, e)
	}
	return t
}

// api is a client that repeats no request, so that each error is seen.
type api struct {
	*grpc.ClientConn
	pb.KVClient
	pb.WatchClient
	pb.LeaseClient
	pb.AuthClient
	pb.ClusterClient
	pb.MaintenanceClient
}

func dialAPI(address string) (*api, error) {
	c, err := grpc.NewClient("passthrough:///"+address, grpc.WithNoProxy(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
	return &api{c, pb.NewKVClient(c), pb.NewWatchClient(c), pb.NewLeaseClient(c), pb.NewAuthClient(c), pb.NewClusterClient(c), pb.NewMaintenanceClient(c)}, err
}

// login returns a context for the requests of a user.
func (a *api) login(ctx context.Context, user string) (context.Context, error) {
	r, err := a.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: user})
	return metadata.NewOutgoingContext(ctx, metadata.Pairs("token", r.GetToken())), err
}

func permissionOf(user string) *authpb.Permission {
	return &authpb.Permission{PermType: authpb.Permission_READ, Key: []byte(user + "/"), RangeEnd: []byte(user + "0")}
}

// author writes to a store, and records the truth after each request. After an error it sends nothing more.
type author struct {
	*api
	rng *rand.Rand
	// truths ends with the truth after the last request. If err is set, that request may or may not have been done.
	truths []truth
	err    error
}

func (a *author) now() truth { return a.truths[len(a.truths)-1] }

func (a *author) send(next truth, request func() (*pb.ResponseHeader, error)) {
	if a.err != nil {
		return
	}
	a.truths = append(a.truths, next)
	var header *pb.ResponseHeader
	if header, a.err = request(); a.err == nil && header != nil && header.Revision != next.rev {
		a.err = fmt.Errorf("%w: a write has the revision %d, want %d", errWrong, header.Revision, next.rev)
	}
}

func (a *author) txn(ctx context.Context, edits ...edit) {
	var ops []*pb.RequestOp
	for _, c := range edits {
		op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(c.key), Value: c.value, Lease: c.lease}}}
		if c.value == nil {
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(c.key)}}
		}
		ops = append(ops, op)
	}
	a.send(a.now().with(edits...), func() (*pb.ResponseHeader, error) {
		r, err := a.Txn(ctx, &pb.TxnRequest{Success: ops})
		return r.GetHeader(), err
	})
}

// value returns random letters. So each part of a value can be found in a file.
func (a *author) value(size int) []byte {
	b := make([]byte, size)
	for i := range b {
		b[i] = 'a' + byte(a.rng.Uint32()%26)
	}
	return b
}

// keyGroups are the prefixes of the keys, with the number of keys and the size of their values.
var keyGroups = []struct {
	prefix     string
	keys, size int
}{{"small/", 60, 40}, {"medium/", 12, 700}, {"pod/", 8, 8000}}

// churn sends n requests that create, update and delete keys. Some are transactions of several keys, and some keys get a lease.
func (a *author) churn(ctx context.Context, n int) {
	for range n {
		var edits []edit
		for range 1 + a.rng.IntN(4)/3*3 {
			g := keyGroups[max(0, a.rng.IntN(7)-4)]
			c := edit{key: fmt.Sprintf("%s%02d", g.prefix, a.rng.IntN(g.keys)), value: a.value(g.size + a.rng.IntN(g.size/4))}
			switch now, dice := a.now(), a.rng.IntN(6); {
			case dice == 0 && now.get(c.key) != nil:
				c.value = nil
			case dice == 1 && len(now.leases) > 0:
				c.lease = now.leases[a.rng.IntN(len(now.leases))]
			}
			if !slices.ContainsFunc(edits, func(o edit) bool { return o.key == c.key }) {
				edits = append(edits, c)
			}
		}
		a.txn(ctx, edits...)
	}
}

// grant grants a lease. The ID must be above all earlier ones.
func (a *author) grant(ctx context.Context, id int64) {
	next := a.now()
	next.leases = append(slices.Clip(next.leases), id)
	a.send(next, func() (*pb.ResponseHeader, error) {
		r, err := a.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: id})
		return r.GetHeader(), err
	})
}

// revokeOldest revokes the first lease.
func (a *author) revokeOldest(ctx context.Context) {
	next := a.now()
	id := next.leases[0]
	var edits []edit
	for _, kv := range next.at(next.rev) {
		if kv.Lease == id {
			edits = append(edits, edit{key: string(kv.Key)})
		}
	}
	if len(edits) > 0 {
		next = next.with(edits...)
	}
	next.leases = next.leases[1:]
	a.send(next, func() (*pb.ResponseHeader, error) {
		r, err := a.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
		return r.GetHeader(), err
	})
}

// compact keeps the given number of old revisions, and waits until the others are scrubbed.
func (a *author) compact(ctx context.Context, keep int64) {
	next := a.now()
	next.compacted = next.rev - keep
	a.send(next, func() (*pb.ResponseHeader, error) {
		r, err := a.Compact(ctx, &pb.CompactionRequest{Revision: next.compacted, Physical: true})
		return r.GetHeader(), err
	})
}

// addUser adds a user with a role. It takes several requests, so a clean stop must follow before any kill.
func (a *author) addUser(ctx context.Context, name string) {
	next := a.now()
	next.users = slices.Sorted(slices.Values(append(slices.Clip(next.users), name)))
	a.send(next, func() (*pb.ResponseHeader, error) {
		_, err := a.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name})
		if err == nil {
			_, err = a.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: permissionOf(name)})
		}
		if err == nil {
			_, err = a.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: name})
		}
		if err == nil {
			_, err = a.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
		}
		return nil, err
	})
}
