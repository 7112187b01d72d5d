package conformance

import (
	"context"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/conformance/differ"
	"github.com/keelson-io/keelson/test/conformance/script"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var (
	seed   = flag.Uint64("seed", testseed.Value(), "seed of the first random script or history")
	ops    = flag.Int("ops", 300, "steps of a random script")
	rounds = flag.Int("rounds", 20, "random scripts, half of them with authentication on")
)

// shrinkTries limits how many shorter variants of a failing script are tried.
const shrinkTries = 250

// TestDifferential plays random scripts on etcd and on the server under test.
func TestDifferential(t *testing.T) {
	key := filepath.Join(t.TempDir(), "jwt.key")
	if err := os.WriteFile(key, []byte("the key of random scripts"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []struct {
		name     string
		generate func(seed uint64, n int) []differ.Step
		flags    []string
		rounds   int
	}{
		{"open", differ.Generate, nil, *rounds / 2},
		{"tokens", differ.GenerateWithTokens, nil, *rounds / 4},
		{"jwt", differ.GenerateWithJWT, []string{"--auth-token=jwt,sign-method=HS256,priv-key=" + key}, *rounds / 4},
	} {
		t.Run(kind.name, func(t *testing.T) {
			pair := differ.Pair{Etcd: freshServers(t, "etcd", kind.flags), Tested: freshServers(t, *server, kind.flags)}
			compareRandom(t, pair, max(kind.rounds, 1), kind.generate)
		})
	}
}

func compareRandom(t *testing.T, pair differ.Pair, rounds int, generate func(seed uint64, n int) []differ.Step) {
	t.Helper()
	for i := range rounds {
		n := *seed + uint64(i)
		t.Logf("-seed=%d -ops=%d", n, *ops)
		steps := generate(n, *ops)
		r, err := pair.Compare(t.Context(), steps)
		if err != nil {
			t.Fatalf("seed %d: %v", n, err)
		}
		if r.At < 0 {
			continue
		}
		t.Logf("seed %d: a difference in step %d: %s; shrinking", n, r.Step, r.Commands[r.At])
		short, err := pair.Shrink(t.Context(), steps, r, shrinkTries)
		if err != nil {
			t.Logf("seed %d: shrinking ended early: %v", n, err)
		}
		t.Errorf("seed %d: the answers differ from etcd's:\n%s", n, short.Script())
	}
}

// freshServers returns a function that starts a new server for each script.
func freshServers(tb testing.TB, name string, flags []string, opts ...grpc.DialOption) differ.Start {
	path := serverBinary(tb, launch.Binary(tb, name))
	flags = slices.Concat([]string{"--max-txn-ops=8", "--bcrypt-cost=4"}, flags)
	return func(ctx context.Context) (script.Server, func(), error) {
		dir, err := os.MkdirTemp(tb.TempDir(), name)
		if err != nil {
			return nil, nil, err
		}
		p, err := launch.Start(ctx, launch.Options{Binary: path, Dir: dir, Flags: append(datastoreFlags(tb, path), flags...)})
		if err != nil {
			return nil, nil, err
		}
		conn := p.Dial(tb, opts...)
		stop := func() {
			if err := errors.Join(conn.Close(), p.Kill(), os.RemoveAll(dir)); err != nil {
				tb.Error(err)
			}
		}
		return &process{Server: p, conn: conn}, stop, nil
	}
}
