package cli

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func TestCheckReportsLostWrites(t *testing.T) {
	t.Parallel()
	url := pg.Run(t, pg.Options{}).URL("postgres")
	assert.Equal(t, restoreWith(t, backupOfThreeKeys(t), "--datastore", url, "--new-revision=10").code, 0)
	log := nt.Must[*postgres.Log](t)(postgres.Open(t.Context(), postgres.Options{URL: url, Logger: new(testlog.Log).Logger()}))
	defer log.Close()
	nt.Must[int64](t)(loss.NewDetector(log, loss.Seen{Revision: 20}).MarkIfLost(t.Context()))
	wantPreview(t, nil, "datastore accept --datastore "+url, "has revision 10", "have seen 20")
	if got := run(t, nil, "check", "--datastore", url); got.code != 1 || !strings.Contains(got.stderr, "revision 20") {
		t.Errorf("a log with the mark: %+v", got)
	}
	mustRun(t, nil, "datastore accept --datastore "+url)
	mustRun(t, nil, "check --datastore "+url)
}
