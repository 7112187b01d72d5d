package setupcmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/move/kine/takeover"
	"github.com/keelson-io/keelson/internal/move/standby"
	"github.com/keelson-io/keelson/migrate"
	"github.com/keelson-io/keelson/server/config"
)

// This file gives the new server the limits of its source. With lower ones, a large object could never be updated again, and a large
// store would refuse all writes.

// limitsHeading begins the last section of the settings.
const limitsHeading = "The source needs these limits, which are above the defaults."

// limits are what the checks have learned of the source. 0 means that a limit is unknown, and a negative quota that there is none.
type limits struct{ requestBytes, txnOps, quota int64 }

// fit raises the limits to hold the source's data, with room to grow. Files do not record the limits of their server.
func (l *limits) fit(largest, total int64) {
	const requestOverhead = 1 << 10 // a transaction repeats the key
	if l.requestBytes == 0 && largest+requestOverhead > int64(config.Default().MaxRequestBytes) {
		l.requestBytes = 2 * largest
	}
	if l.quota == 0 {
		l.quota = total + total/2
	}
}

// learnLimits is called for the source of a migration.
func (c *initCommand) learnLimits(ctx context.Context, from migrate.Place, content migrate.Content) {
	switch from.Kind {
	case migrate.Kine:
		c.limits = limits{requestBytes: takeover.MaxRequestBytes, quota: -1}
	case migrate.Endpoint:
		o := c.source.migration.Client.Options()
		o.Endpoints, o.Machine = from.Where, c.p.Machine
		c.askForLimits(ctx, o)
	}
	c.limits.fit(content.Largest, content.Bytes)
}

// askForLimits does not fail, because a proxy may hide the limits of a source whose data can be copied.
func (c *initCommand) askForLimits(ctx context.Context, o etcdclient.Options) {
	found, err := standby.SettingsOf(ctx, o)
	if err != nil {
		c.p.Note(fmt.Sprintf("The source does not tell its limits: %v.", err))
		return
	}
	c.limits = limits{found.GetMaxRequestBytes(), found.GetMaxTxnOps(), found.GetQuotaBytes()}
	if found.QuotaBytes != nil && c.limits.quota <= 0 {
		c.limits.quota = -1
	}
}

// describeLimits adds the limits that are above the defaults to the settings.
func (c *initCommand) describeLimits() {
	if c.earlier.exists {
		return // keepLimits has added them
	}
	usual := config.Default()
	usual.EnsureDefaults()
	var lines []string
	for _, limit := range []struct {
		key          string
		value, usual int64
	}{
		{"max-request-bytes", c.limits.requestBytes, int64(usual.MaxRequestBytes)},
		{"max-txn-ops", c.limits.txnOps, int64(usual.MaxTxnOps)},
		{"quota-backend-bytes", c.limits.quota, usual.QuotaBackendBytes},
	} {
		if limit.value > limit.usual || limit.value < 0 {
			lines = append(lines, fmt.Sprint(limit.key, ": ", limit.value))
		}
	}
	if len(lines) > 0 {
		c.p.Note("The server gets the limits that its source needs: " + strings.Join(lines, ", ") + ".")
		c.addLimits(strings.Join(lines, "\n"))
	}
}

// keepLimits takes the limits from an earlier run. The source may be gone by now, and the same flags must give the same settings.
func (c *initCommand) keepLimits() {
	if _, lines, found := strings.Cut(c.earlier.text, "# "+limitsHeading+"\n"); found {
		c.addLimits(strings.TrimSuffix(lines, "\n"))
	}
}

func (c *initCommand) addLimits(lines string) {
	c.file.section(limitsHeading)
	c.file.lines = append(c.file.lines, fixed(lines))
}
