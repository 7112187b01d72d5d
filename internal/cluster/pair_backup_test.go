package cluster_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// The member that ran alone is lost, and only the backup has its last write.
func TestWaitingMemberPrefersTheBackup(t *testing.T) {
	for _, upload := range []string{"before the start", "after the first comparison"} {
		bubble.Run(t, upload, func(t *testing.T) {
			place, older := filepath.Join(t.TempDir(), "backup"), filepath.Join(t.TempDir(), "older")
			s := nt.NewSite(t, 2, "--witness="+t.TempDir(), "--backup-to="+place, "--backup-continuous=1s").Found()
			s.Put(0, "first")
			awaitWholePair(s)
			s.Stop(0)
			assert.OK(t, os.CopyFS(older, os.DirFS(place)))
			nt.AwaitBackup(t, place, s.Put(1, "second"))
			s.Stop(1)
			remedy := func() (text string) {
				time.Sleep(200 * time.Millisecond)
				s.Call(0, "the status", func(ctx context.Context, conn *grpc.ClientConn) error {
					o, err := usagepb.NewUsageClient(conn).Overview(ctx, new(usagepb.OverviewRequest))
					for _, c := range o.GetConditions() {
						if c.Name == string(condition.AwaitsPartner) {
							text = c.Remedy
						}
					}
					return err
				})
				return text
			}
			if upload == "before the start" {
				s.Start(0)
			} else {
				assert.OK(t, os.Rename(place, place+".newer"))
				assert.OK(t, os.Rename(older, place))
				s.Start(0)
				for i := 0; !strings.Contains(remedy(), "member recover"); i++ {
					assert.Equal(t, i < 300, true)
				}
				assert.OK(t, os.Rename(place, older))
				assert.OK(t, os.Rename(place+".newer", place))
				time.Sleep(6 * time.Second)
			}
			for i, text := 0, ""; !strings.Contains(text, "keelson restore"); i++ {
				if text = remedy(); i > 300 || strings.Contains(text, "member recover") && !strings.Contains(text, "keelson restore") {
					t.Fatalf("the remedy is %q", text)
				}
			}
		})
	}
}
