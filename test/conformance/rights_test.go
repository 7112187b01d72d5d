package conformance

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// span is the time from a request to its answer.
type span struct{ from, to time.Duration }

// flip records a request that grants or revokes a user's permission. Its outcome is unknown if the server was killed.
type flip struct {
	span
	grant, known bool
}

// use records a request that needs the permission, and whether the server permitted it.
type use struct {
	span
	op        string
	permitted bool
}

// rightsOfUser records one user's permission changes and requests.
type rightsOfUser struct {
	mu    sync.Mutex
	flips []flip
	uses  []use
}

// wrong returns the first request that the server wrongly permitted or denied, or nil.
// A request can be judged only if the user's permission at that time is certain. The second result counts the judged requests.
func (r *rightsOfUser) wrong() (wrong *use, decided int) {
	for i := range r.uses {
		u := &r.uses[i]
		// Find the last permission change that was answered before request u began. Skip u if a change overlaps u in time.
		last := -1
		for j, f := range r.flips {
			if f.from < u.to && (!f.known || f.to > u.from) {
				last = -1
				break // the change overlaps u, or its outcome is unknown
			}
			if f.to <= u.from {
				last = j
			}
		}
		if last < 0 {
			continue
		}
		decided++
		if r.flips[last].grant != u.permitted {
			return u, decided
		}
	}
	return nil, decided
}

// TestPermissionsAcrossKills revokes and grants permissions under load, and kills the server.
// Each answer and each write in the log must agree with the permissions that the user had at that time.
func TestPermissionsAcrossKills(t *testing.T) {
	const users, keysOf = 3, "k/"
	flags := []string{"--bcrypt-cost=4"}
	if *server == "keelson" {
		flags = append(flags, "--history-retention=1h") // checkWriters needs the whole history of the roles
	}
	p := launch.Run(t, launch.Options{Binary: *server, Flags: flags})
	connect := func(user string) *clientv3.Client {
		c, err := clientv3.New(clientv3.Config{Endpoints: []string{p.Endpoint}, Username: user, Password: user, Logger: zap.NewNop(), MaxUnaryRetries: 1})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	ctx := t.Context()
	setUp := connect("")
	var errs []error
	do := func(_ any, err error) { errs = append(errs, err) }
	do(setUp.UserAdd(ctx, "root", "root"))
	do(setUp.UserGrantRole(ctx, "root", "root"))
	do(setUp.RoleAdd(ctx, "r"))
	do(setUp.RoleGrantPermission(ctx, "r", keysOf, clientv3.GetPrefixRangeEnd(keysOf), clientv3.PermissionType(clientv3.PermReadWrite)))
	for i := range users {
		do(setUp.UserAdd(ctx, fmt.Sprint("u", i), fmt.Sprint("u", i)))
	}
	do(setUp.AuthEnable(ctx))
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	timed := func(fn func(context.Context) error) (span, error) {
		s := span{from: time.Since(start)}
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		err := fn(ctx)
		s.to = time.Since(start)
		return s, err
	}
	var over atomic.Bool
	var answered atomic.Int64
	moreAnswers := func() {
		enough := answered.Load() + 300
		await.Until(t, "more answers", func() bool { return answered.Load() >= enough })
	}
	var work sync.WaitGroup
	all := make([]*rightsOfUser, users)
	for i := range all {
		r, name := &rightsOfUser{}, fmt.Sprint("u", i)
		all[i] = r
		root, user := connect("root"), connect(name)
		work.Go(func() {
			for grant := true; !over.Load(); {
				s, err := timed(func(ctx context.Context) (err error) {
					if grant {
						_, err = root.UserGrantRole(ctx, name, "r")
					} else if _, err = root.UserRevokeRole(ctx, name, "r"); errors.Is(err, rpctypes.ErrRoleNotGranted) {
						err = nil // an earlier attempt revoked the role
					}
					return err
				})
				r.mu.Lock()
				r.flips = append(r.flips, flip{s, grant, err == nil})
				r.mu.Unlock()
				if err != nil {
					continue // retry the same change, because its outcome is unknown
				}
				grant = !grant
				time.Sleep(50 * time.Millisecond) // pause, so that most requests do not overlap a permission change
			}
		})
		for range 2 {
			work.Go(func() {
				for n := 0; !over.Load(); n++ {
					op := []string{"put", "get", "txn"}[n%3]
					key := fmt.Sprint(keysOf, n%5)
					s, err := timed(func(ctx context.Context) (err error) {
						switch op {
						case "put":
							_, err = user.Put(ctx, key, name)
						case "get":
							_, err = user.Get(ctx, key)
						default:
							_, err = user.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), ">", 0)).Then(clientv3.OpPut(key, name), clientv3.OpGet(key)).Commit()
						}
						return err
					})
					if err == nil || errors.Is(err, rpctypes.ErrPermissionDenied) {
						answered.Add(1)
						r.mu.Lock()
						r.uses = append(r.uses, use{s, op, err == nil})
						r.mu.Unlock()
					}
				}
			})
		}
	}
	for range *kills {
		moreAnswers()
		if err := errors.Join(p.Kill(), p.Start(ctx)); err != nil {
			t.Fatal(err)
		}
	}
	moreAnswers()
	over.Store(true)
	work.Wait()
	if err := p.Stop(); err != nil {
		t.Error(err)
	}
	for i, r := range all {
		// A permission change that got no answer was retried. Treat both attempts as one change, which ends when the retry is answered.
		for j := len(r.flips) - 2; j >= 0; j-- {
			if !r.flips[j].known && r.flips[j+1].known {
				r.flips[j].to, r.flips[j].known = r.flips[j+1].to, true
				r.flips[j].grant = r.flips[j+1].grant
			}
		}
		wrong, decided := r.wrong()
		if wrong != nil {
			t.Errorf("u%d: %s at %v to %v was permitted: %t, against its rights", i, wrong.op, wrong.from, wrong.to, wrong.permitted)
		}
		if decided < 10 {
			t.Errorf("u%d: the rights decide only %d of %d uses", i, decided, len(r.uses))
		}
		t.Logf("u%d: %d changes, %d uses, %d of them decided", i, len(r.flips), len(r.uses), decided)
	}
	if *server == "keelson" {
		checkWriters(t, filepath.Join(p.DataDir, "member", "keelson.db"))
	}
}

// checkWriters checks that each change in the log comes from a user who had the permission for it.
func checkWriters(t *testing.T, path string) {
	t.Helper()
	log, err := sqlite.Open(t.Context(), sqlite.Options{Path: path, ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	b, ix, changes := mvcc.NewIndex().Edit(false), mvcc.NewIndex(), 0
	err = log.Scan(t.Context(), drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			r, err := mvcc.Decode(&entries[i])
			if err != nil {
				return err
			}
			for _, c := range r.Changes {
				if r.By == "" {
					continue
				}
				changes++
				if err := ix.CheckWrite(&mvcc.Caller{User: r.By}, mvcc.NewRange([]byte(c.Key), nil)); err != nil {
					t.Errorf("%s has changed %s at revision %d: %v", r.By, c.Key, c.Main, err)
				}
			}
			if err := b.Load(entries[i : i+1]); err != nil {
				return err
			}
			if len(r.Changes) == 0 {
				ix = b.Index(drivers.End{Position: entries[i].Position})
			}
		}
		return nil
	})
	if err != nil || changes == 0 {
		t.Errorf("found %d changes in the log, error %v; want at least one and no error", changes, err)
	}
}
