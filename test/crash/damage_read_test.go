package crash

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// errWrong marks an answer that differs from the truth.
var errWrong = errors.New("wrong data")

// failedRequest is a request that got an error or a wrong answer.
type failedRequest struct {
	what  string
	err   error
	needs []*mvccpb.KeyValue // the versions whose values the right answer has
}

// audit reads everything that a server offers, and compares it with a truth.
type audit struct {
	*api
	truth
	member *pb.Member
	file   string // where the snapshot is stored
	// eachKey asks for a get of each key. Otherwise the keys are read one by one only if a list fails.
	eachKey bool
	failed  []failedRequest
}

func (a *audit) note(what string, err error, needs ...*mvccpb.KeyValue) {
	if err != nil {
		a.failed = append(a.failed, failedRequest{what, err, needs})
	}
}

func (a *audit) wrong() bool {
	return slices.ContainsFunc(a.failed, func(f failedRequest) bool { return errors.Is(f.err, errWrong) })
}

// sameMessages returns errWrong with the first difference.
func sameMessages[M proto.Message](got, want []M) error {
	for i := range min(len(got), len(want)) {
		if !proto.Equal(got[i], want[i]) {
			return fmt.Errorf("%w: item %d is {%.150v}, want {%.150v}", errWrong, i, got[i], want[i])
		}
	}
	return sameText(nil, fmt.Sprint(len(got), " items"), fmt.Sprint(len(want), " items"))
}

// sameText returns err if that is set, and errWrong if the two values print differently.
func sameText(err error, got, want any) error {
	if err == nil && fmt.Sprint(got) != fmt.Sprint(want) {
		return fmt.Errorf("%w: %v, want %v", errWrong, got, want)
	}
	return err
}

func (a *audit) run(ctx context.Context) {
	_, err := a.Range(ctx, &pb.RangeRequest{Key: []byte("none")})
	a.note("a get without a login", refusedWith(err, rpctypes.ErrGRPCUserEmpty))
	for _, user := range a.users {
		_, err := a.login(ctx, user)
		a.note("the login of "+user, err)
	}
	if ctx, err = a.login(ctx, "root"); err != nil {
		return
	}
	if a.lists(ctx); a.eachKey || len(a.failed) > 0 {
		a.keys(ctx)
	}
	a.readLeases(ctx)
	a.readUsers(ctx)
	members, err := a.MemberList(ctx, &pb.MemberListRequest{})
	if err == nil {
		err = sameMessages(members.Members, []*pb.Member{a.member})
	}
	a.note("the members", err)
	if a.wrong() {
		return // a watch could wait for events that do not exist
	}
	var watched []*mvccpb.KeyValue
	for _, e := range a.since(a.compacted) {
		watched = append(watched, e.Kv, e.PrevKv)
	}
	a.note("a watch of everything", a.watch(ctx, &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}}, a.since(a.compacted)), watched...)
	a.watchOneKey(ctx)
	a.note("a snapshot", a.snapshot(ctx), append(watched, a.at(a.compacted)...)...)
}

// refusedWith returns nil if err is the wanted error, and errWrong if there was no error.
func refusedWith(err, want error) error {
	switch {
	case err == nil:
		return fmt.Errorf("%w: an answer, want %v", errWrong, want)
	case errors.Is(err, want):
		return nil
	}
	return err
}

func (a *audit) ranged(ctx context.Context, r *pb.RangeRequest, want []*mvccpb.KeyValue) {
	count, needs := len(want), want
	switch {
	case r.CountOnly:
		want, needs = nil, nil
	case r.KeysOnly: // etcd leaves out the lease too
		want, needs = nil, nil
		for _, kv := range a.at(a.rev) {
			want = append(want, &mvccpb.KeyValue{Key: kv.Key, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version})
		}
	}
	got, err := a.Range(ctx, r)
	if errors.Is(err, rpctypes.ErrGRPCCompacted) || errors.Is(err, rpctypes.ErrGRPCFutureRev) {
		err = fmt.Errorf("%w: %w", errWrong, err)
	}
	if err = sameText(err, fmt.Sprint("revision ", got.GetHeader().GetRevision(), " count ", got.GetCount()), fmt.Sprint("revision ", a.rev, " count ", count)); err == nil {
		err = sameMessages(got.Kvs, want)
	}
	a.note(fmt.Sprintf("the range {%v}", r), err, needs...)
}

// keys gets each key that ever existed.
func (a *audit) keys(ctx context.Context) {
	seen := map[string]bool{}
	for _, e := range a.events {
		if key := string(e.Kv.Key); !seen[key] {
			seen[key] = true
			var want []*mvccpb.KeyValue
			if kv := a.get(key); kv != nil {
				want = append(want, kv)
			}
			a.ranged(ctx, &pb.RangeRequest{Key: e.Kv.Key}, want)
		}
	}
}

func (a *audit) lists(ctx context.Context) {
	all, now := []byte{0}, a.at(a.rev)
	a.ranged(ctx, &pb.RangeRequest{Key: all, RangeEnd: all, CountOnly: true}, now)
	a.ranged(ctx, &pb.RangeRequest{Key: all, RangeEnd: all, KeysOnly: true}, now)
	for _, rev := range []int64{a.rev, (a.rev + a.compacted) / 2, a.compacted} {
		a.ranged(ctx, &pb.RangeRequest{Key: all, RangeEnd: all, Revision: rev}, a.at(rev))
	}
	for _, g := range keyGroups {
		want := slices.DeleteFunc(slices.Clone(now), func(kv *mvccpb.KeyValue) bool { return !bytes.HasPrefix(kv.Key, []byte(g.prefix)) })
		a.ranged(ctx, &pb.RangeRequest{Key: []byte(g.prefix), RangeEnd: []byte(g.prefix + "\xff"), Serializable: true}, want)
	}
	_, err := a.Range(ctx, &pb.RangeRequest{Key: []byte("none"), Revision: a.compacted - 1})
	a.note("a get of a compacted revision", refusedWith(err, rpctypes.ErrGRPCCompacted))
}

func (a *audit) readLeases(ctx context.Context) {
	list, err := a.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	var ids []int64
	for _, l := range list.GetLeases() {
		ids = append(ids, l.ID)
	}
	slices.Sort(ids)
	a.note("the leases", sameText(err, ids, a.leases))
	for _, id := range a.leases {
		var want [][]byte
		for _, kv := range a.at(a.rev) {
			if kv.Lease == id {
				want = append(want, kv.Key)
			}
		}
		r, err := a.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
		slices.SortFunc(r.GetKeys(), bytes.Compare)
		a.note("a lease", sameText(err, fmt.Sprintf("%d %s", r.GetGrantedTTL(), r.GetKeys()), fmt.Sprintf("%d %s", id, want)))
	}
}

func (a *audit) readUsers(ctx context.Context) {
	users, err := a.UserList(ctx, &pb.AuthUserListRequest{})
	a.note("the users", sameText(err, users.GetUsers(), a.users))
	roles, err := a.RoleList(ctx, &pb.AuthRoleListRequest{})
	a.note("the roles", sameText(err, roles.GetRoles(), a.users))
	for _, name := range a.users {
		user, err := a.UserGet(ctx, &pb.AuthUserGetRequest{Name: name})
		a.note("a user", sameText(err, user.GetRoles(), []string{name}))
		if name != "root" { // the role root has all permissions
			role, err := a.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: name})
			a.note("a role", sameText(err, role.GetPerm(), []any{permissionOf(name)}))
		}
	}
}

// watchOneKey watches the key of the first event. The server finds the events of one key in another way.
func (a *audit) watchOneKey(ctx context.Context) {
	var want []*mvccpb.Event
	var needs []*mvccpb.KeyValue
	for _, e := range a.since(a.compacted) {
		if len(want) == 0 || bytes.Equal(e.Kv.Key, want[0].Kv.Key) {
			want, needs = append(want, e), append(needs, e.Kv, e.PrevKv)
		}
	}
	if len(want) > 0 {
		a.note("a watch of one key", a.watch(ctx, &pb.WatchCreateRequest{Key: want[0].Kv.Key}, want), needs...)
	}
}

// watch compares the events since the compaction. The events that precede an error must be right too.
func (a *audit) watch(ctx context.Context, r *pb.WatchCreateRequest, want []*mvccpb.Event) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := a.Watch(ctx)
	if err != nil {
		return err
	}
	r.StartRevision, r.PrevKv = a.compacted+1, true
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}) // Recv returns the error
	for len(want) > 0 {
		got, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := sameMessages(got.Events, want[:min(len(want), len(got.Events))]); err != nil {
			return err
		}
		want = want[len(got.Events):]
		switch {
		case got.CompactRevision != 0:
			return fmt.Errorf("%w: compacted at %d", errWrong, got.CompactRevision)
		case got.Canceled && strings.Contains(got.CancelReason, "damaged"): // a cancellation has no code
			return status.Error(codes.DataLoss, got.CancelReason)
		case got.Canceled:
			return fmt.Errorf("canceled: %s", got.CancelReason)
		}
	}
	return nil
}

func (a *audit) snapshot(ctx context.Context) error {
	stream, err := a.Snapshot(ctx, &pb.SnapshotRequest{})
	var content []byte
	for err == nil {
		var part *pb.SnapshotResponse
		part, err = stream.Recv()
		content = append(content, part.GetBlob()...)
	}
	if !errors.Is(err, io.EOF) {
		return err
	}
	if err := os.WriteFile(a.file, content, 0o600); err != nil {
		return err
	}
	f, err := etcdfile.Open(a.file, etcdfile.Options{NeedHash: true})
	if err != nil {
		return fmt.Errorf("%w: %w", errWrong, err)
	}
	defer f.Close()
	return errors.Join(a.snapshotMeta(f.Meta()), a.snapshotRows(f))
}

func (a *audit) snapshotMeta(m *etcdfile.Meta) error {
	var ids, ttls []int64
	for _, l := range m.Leases {
		ids, ttls = append(ids, l.ID), append(ttls, l.TTL)
	}
	var users, roles []string
	for _, u := range m.Auth.Users {
		users = append(users, string(u.Name))
	}
	for _, r := range m.Auth.Roles {
		roles = append(roles, string(r.Name))
	}
	return sameText(nil, []any{m.Revision, m.Compact, ids, ttls, users, roles, m.Auth.Enabled}, []any{a.rev, a.compacted, a.leases, a.leases, a.users, a.users, true})
}

// snapshotRows compares the versions in a snapshot: those that the compaction has kept, and all later ones.
func (a *audit) snapshotRows(f *etcdfile.File) error {
	var got, want []*mvccpb.KeyValue
	for row, err := range f.Rows() {
		kv := new(mvccpb.KeyValue)
		if err = errors.Join(err, proto.Unmarshal(row.KeyValue, kv)); err != nil {
			return fmt.Errorf("%w: %w", errWrong, err)
		}
		if row.Tombstone {
			kv.ModRevision = row.Main
		}
		if !row.Marker() && (!row.Tombstone || row.Main != a.compacted) {
			got = append(got, kv)
		}
	}
	kept := a.at(a.compacted)
	for _, e := range a.events {
		if e.Kv.ModRevision > a.compacted || slices.Contains(kept, e.Kv) {
			want = append(want, e.Kv)
		}
	}
	return sameMessages(got, want)
}
