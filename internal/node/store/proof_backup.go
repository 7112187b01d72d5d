package store

import (
	"github.com/keelson-io/keelson/internal/past/audit"
	"github.com/keelson-io/keelson/internal/service/condition"
)

func (s *Store) backupProofs() (all []Proof) {
	if s.backup != nil {
		all = append(all, Proof{condition.Restore, "the continuous backup", s.backup.auditor.Prove})
	}
	switch {
	case s.snapshotAudit != nil:
		all = append(all, Proof{condition.Restore, "the snapshots", s.snapshotAudit.Prove})
	case s.ScheduledBackup != nil:
		all = append(all, Proof{condition.Restore, "the snapshots", condition.Always(condition.NotShown, "the program that embeds the server provides the destination")})
	case s.backup == nil:
		all = append(all, Proof{condition.Restore, "the backup", condition.Always(condition.NotSetUp, "it has no backup")})
	}
	return all
}

func (s *Store) auditOptions() audit.Options {
	return audit.Options{
		Settings: s.Audit, Store: s.Data, InCharge: s.Group.InCharge, Tenure: s.tenure, Now: s.opts.Machine.Now, Conditions: s.opts.Conditions,
	}
}

// AuditSnapshots adds the scheduled backups to the promise of a restore. Front.Attach calls it, and must start the result.
func (s *Store) AuditSnapshots(schedule audit.Schedule) *audit.Auditor {
	schedule.Cluster = s.ClusterID()
	if s.backup != nil {
		schedule.Continuous = s.backup.Shipper
	}
	s.snapshotAudit = audit.Scheduled(s.auditOptions(), schedule)
	return s.snapshotAudit
}
