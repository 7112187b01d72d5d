package cli

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/datastore/loss"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
	"github.com/keelson-io/keelson/test/pg"
)

func TestCheckReportsLostWrites(t *testing.T) {
	t.Parallel()
	url := pg.Run(t, pg.Options{}).URL("postgres")
	kt.Equal(t, restoreWith(t, backupOfThreeKeys(t), "--datastore", url, "--new-revision=10").code, 0)
	log := nt.Must[*postgres.Log](t)(postgres.Open(t.Context(), postgres.Options{URL: url, Logger: new(kt.Log).Logger()}))
	defer log.Close()
	nt.Must[int64](t)(loss.NewDetector(log, loss.Seen{Revision: 20}).Testify(t.Context()))
	wantPreview(t, nil, "datastore accept --datastore "+url, "has revision 10", "have seen 20")
	if got := run(t, nil, "check", "--datastore", url); got.code != 1 || !strings.Contains(got.stderr, "revision 20") {
		t.Errorf("a log with the mark: %+v", got)
	}
	mustRun(t, nil, "datastore accept --datastore "+url)
	mustRun(t, nil, "check --datastore "+url)
}
