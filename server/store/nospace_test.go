package store_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/history/historypb"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// transcript collects a server's log.
type transcript struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *transcript) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// lines returns the lines that contain all of the words.
func (l *transcript) lines(words ...string) (found []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
next:
	for line := range strings.Lines(l.text.String()) {
		for _, word := range words {
			if !strings.Contains(line, word) {
				continue next
			}
		}
		found = append(found, line)
	}
	return found
}

// serveWithTranscript is like serveNode, and also returns the server's log.
func serveWithTranscript(t *testing.T, args ...string) (string, *transcript) {
	t.Helper()
	args = append([]string{
		"--bcrypt-cost=4", "--data-dir", t.TempDir(), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}, args...)
	opts, _, err := config.Load(config.Input{Args: args})
	if err != nil {
		t.Fatal(err)
	}
	log := new(transcript)
	n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, slog.New(slog.NewTextHandler(log, nil))))
	nt.Run(t, n)
	return n.Address(), log
}

// The manual's cure for NOSPACE makes room, and costs only the oldest history.
func TestCureForNoSpaceKeepsHistory(t *testing.T) {
	slow.Test(t)
	t.Run("sqlite", func(t *testing.T) { cureNoSpace(t, 0) })
	t.Run("postgres", func(t *testing.T) { cureNoSpace(t, 0, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres")) })
	t.Run("postgres, nearly half live", func(t *testing.T) {
		cureNoSpace(t, 45, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres"))
	})
}

// cureNoSpace first fills the given percentage of the quota with live keys, and then the rest with history.
func cureNoSpace(t *testing.T, live int, args ...string) {
	address, log := serveWithTranscript(t, append(args, "--quota-backend-bytes=40000000", "--history-retention=24h")...)
	c, ctx := nt.ClientAs(t, "", address), nt.Patient(t)
	put := func(key string) (*clientv3.PutResponse, error) {
		value := make([]byte, 400_000)
		rand.Read(value) // Postgres would compress other values
		return c.Put(ctx, key, string(value))
	}
	for i := range live {
		nt.Must[*clientv3.PutResponse](t)(put(fmt.Sprint("live", i)))
	}
	var last int64
	for {
		r, err := put("k")
		if errors.Is(err, rpctypes.ErrNoSpace) {
			break
		}
		last = nt.Must[*clientv3.PutResponse](t)(r, err).Header.Revision
	}
	nt.Must[*clientv3.CompactResponse](t)(c.Compact(ctx, last))
	nt.Must[*clientv3.DefragmentResponse](t)(c.Defragment(ctx, address))
	nt.Must[*clientv3.AlarmResponse](t)(c.AlarmDisarm(ctx, &clientv3.AlarmMember{}))
	if _, err := put("k"); err != nil {
		t.Errorf("a put after the cure: %v", err)
	}
	kept := int64(0)
	stream, err := historypb.NewHistoryClient(c.ActiveConnection()).Changes(ctx, &historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte("k")}})
	for err == nil {
		var r *historypb.ChangesResponse
		r, err = stream.Recv()
		kept += int64(len(r.GetChanges()))
	}
	if all := last - int64(live); !errors.Is(err, io.EOF) || kept < all/5 || kept >= all {
		t.Errorf("%d of %d changes are kept: %v", kept, all, err)
	}
	if len(log.lines("WARN", "less history is kept")) == 0 {
		t.Error("the log does not say that history was removed")
	}
}
