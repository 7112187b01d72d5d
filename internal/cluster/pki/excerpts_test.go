package pki

import (
	"context"
	"io/fs"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// slowPlace has one object, and delays each listing. It refuses writes.
type slowPlace struct {
	destination.Target
	delay time.Duration
	text  []byte
}

func (p slowPlace) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	if wait.Sleep(ctx, p.delay) {
		visit(prefix+"x.json", 0)
	}
	return ctx.Err()
}

func (p slowPlace) ReadObject(context.Context, string, int64, int64) ([]byte, error) {
	return p.text, nil
}
func (slowPlace) PutObject(context.Context, string, []byte) error { return fs.ErrPermission }

// A start waits for a slow destination, but not for one that hangs.
func TestStartAwaitsTheBackup(t *testing.T) {
	for _, delay := range []time.Duration{time.Second, time.Minute} {
		simtime.Test(t, func(t *testing.T) {
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			ca, err := trust.NewSigner()
			must(err)
			o := KeeperOptions{Dir: t.TempDir(), Self: Self{"a", trust.Address{ClientURL: "https://a:2379"}}, Logger: slog.New(slog.DiscardHandler)}
			must(Founder{Dir: o.Dir, Self: o.Self, CA: ca}.Found(t.Context()))
			d, err := Open(o.Dir, o.Machine)
			must(err)
			d.record.Revoke("1", trust.Client{CA: ca.ID()})
			text, err := d.record.Excerpt().Sign(ca)
			must(err)
			o.Backup = slowPlace{delay: delay, text: text}
			k, err := OpenKeeper(o)
			must(err)
			defer k.Close()
			revoked := func() bool { return k.known.Load().Clients["1"].Revoked }

			if k.AwaitBackup(t.Context()); revoked() != (delay < backupPatience) {
				t.Errorf("with a delay of %v the start ends with revoked=%t", delay, revoked())
			}
			if time.Sleep(delay); !revoked() {
				t.Errorf("with a delay of %v the revocation is lost", delay)
			}

			d.record.Revoke("2", trust.Client{CA: ca.ID()})
			must(k.learn(d.record))
			time.Sleep(3 * (delay + backupRetry.Max))
			if found := k.check(t.Context()); len(found) != 1 || found[0].Name != condition.BackupFailing || !strings.Contains(found[0].Text, "permission denied") {
				t.Errorf("a revocation that cannot be saved gives %v", found)
			}
		})
	}
}

func (slowPlace) String() string { return "s3://slow/" }
