package store

import "github.com/keelson-io/keelson/internal/service/condition"

func (s *Store) backupProofs() []Proof {
	proof := condition.Always(condition.NotSetUp, "it has no backup")
	if s.backup != nil || s.ScheduledBackup != nil {
		proof = condition.Always(condition.NotShown, "keelson backup verify tests it")
	}
	return []Proof{{condition.Restore, "the backup", proof}}
}
