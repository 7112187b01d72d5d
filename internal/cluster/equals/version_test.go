package equals_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

func TestStartBesideReleases(t *testing.T) {
	t.Parallel()
	of03 := &equalspb.Traits{Authentication: true, Checksums: true, Quotas: true}
	of06 := &equalspb.Traits{Authentication: true, Checksums: true, Quotas: true, ExactQuotas: true}
	for name, c := range map[string]struct {
		traits          *equalspb.Traits
		killed, refused bool
	}{
		"0.1":             {traits: new(equalspb.Traits), refused: true},
		"0.3":             {traits: of03, refused: true},
		"0.3, killed":     {traits: of03, killed: true},
		"0.6":             {traits: of06},
		"a later release": {traits: &equalspb.Traits{Version: "v0.8.0"}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				db := newSimulated(t)
				log, err := db.Open(t.Context(), db.client)
				assert.OK(t, err)
				defer log.Close()
				other := drivers.Server{ID: 0xabc, Instance: drivers.BatchID{1}}
				other.Info, err = proto.Marshal(c.traits)
				assert.OK(t, err)
				_, err = log.Announce(t.Context(), other)
				assert.OK(t, err)
				ctx, stop := context.WithCancel(t.Context())
				var announcing sync.WaitGroup
				defer announcing.Wait()
				defer stop()
				announcing.Go(func() {
					for !c.killed && wait.Sleep(ctx, 5*time.Second) {
						_, _ = log.Announce(ctx, other) // it fails only at the end of the test
					}
				})

				if c.refused {
					_, err := server.Open(t.Context(), db.options(), db.host())
					if !errors.Is(err, release.ErrTooOld) {
						t.Fatalf("got %v", err)
					}
					bounds, err := log.ReadIndex(t.Context())
					assert.OK(t, err)
					assert.Equal(t, bounds.End.Position, 0)
					return
				}
				db.serve()
				servers, err := log.Announce(t.Context(), other)
				assert.OK(t, err)
				own, want := new(equalspb.Traits), proto.CloneOf(of06)
				i := slices.IndexFunc(servers, func(s drivers.Server) bool { return s.ID != other.ID })
				assert.OK(t, proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(servers[i].Info, own))
				if want.Version, want.Seat = release.Version(), own.Seat; !proto.Equal(own, want) {
					t.Errorf("the server announces %v", own)
				}
			})
		})
	}
}
