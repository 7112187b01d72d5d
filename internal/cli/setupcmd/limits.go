package setupcmd

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/move/standby"
	"github.com/keelson-io/keelson/server/config"
)

// This file gives the new server the limits of its source. With lower ones, a large object could never be updated again, and a large
// store would refuse all writes. A backup that the server continues keeps its retention too.

// limitsHeading begins the last section of the settings.
const limitsHeading = "\n# The source needs these limits, which are above the defaults.\n"

// limits are what the checks have learned of the source. 0 means that a limit is unknown, and a negative quota that there is none.
type limits struct{ requestBytes, txnOps, quota int64 }

// fit chooses the unknown limits so that they hold the source's data, with room to grow. Files do not record their server's limits.
func (l *limits) fit(largest, total int64) {
	const requestOverhead = 1 << 10 // a transaction repeats the key
	if l.requestBytes == 0 && largest+requestOverhead > int64(config.Default().MaxRequestBytes) {
		l.requestBytes = 2 * largest
	}
	if l.quota == 0 {
		l.quota = total + total/2
	}
}

// askForLimits does not fail, because a proxy may hide the limits of a source whose data can be copied.
func (c *initCommand) askForLimits(ctx context.Context, o etcdclient.Options) {
	found, err := standby.SettingsOf(ctx, o)
	if err != nil {
		c.p.Note(fmt.Sprintf("The source does not tell its limits: %v.", err))
	}
	c.limits = limits{found.GetMaxRequestBytes(), found.GetMaxTxnOps(), found.GetQuotaBytes()}
	if err == nil && found.QuotaBytes != nil && c.limits.quota == 0 { // Keelson reports the lack of a quota as 0
		c.limits.quota = -1
	}
}

// describeLimits adds the limits that are above the defaults to the settings. A repeated run has them from the earlier one.
func (c *initCommand) describeLimits() {
	usual := config.Default()
	usual.EnsureDefaults()
	var lines []string
	add := func(key string, value, usual int64) {
		if value > usual || value < 0 {
			lines = append(lines, fmt.Sprint(key, ": ", value))
		}
	}
	add("max-request-bytes", c.limits.requestBytes, int64(usual.MaxRequestBytes))
	add("max-txn-ops", c.limits.txnOps, int64(usual.MaxTxnOps))
	add("quota-backend-bytes", c.limits.quota, usual.QuotaBackendBytes)
	if len(lines) > 0 && !c.earlier.exists {
		c.p.Note("The server gets the limits that its source needs: " + strings.Join(lines, ", ") + ".")
		c.file.lines = append(c.file.lines, fixed(limitsHeading+strings.Join(lines, "\n")))
	}
}

// usualKeepDays is the retention of a new backup.
const usualKeepDays = 30

// describeRetention adds backup-keep-for to the settings. A repeated run has the value from the earlier one.
func (s *setup) describeRetention() {
	const key = "backup-keep-for: "
	s.keepFor = fmt.Sprint(usualKeepDays, "d")
	if _, rest, found := strings.Cut(s.earlier.text, "\n"+key); found {
		s.keepFor, _, _ = strings.Cut(rest, "\n")
	}
	s.file.lines = append(s.file.lines, func(locator) string { return key + s.keepFor })
}

// keepRetention takes over a longer retention from the last server of a backup. The new server would otherwise delete backups early.
func (s *setup) keepRetention(store *archive.StoreBackup) {
	if len(store.Timelines) == 0 || s.earlier.exists {
		return
	}
	if last, known := store.Timelines[0].Settings(); known && last.Outlasts(usualKeepDays*24*time.Hour) {
		s.keepFor = last.KeepFor.String() + " # as the last server of this backup had it. 0s keeps everything"
	}
}
