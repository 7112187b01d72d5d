package server

import (
	"path/filepath"
	"slices"
	"time"
)

// BackupInterval is the longest wait before an upload, for a Spec with Backup.
const BackupInterval = 5 * time.Second

// BackupDir returns where a server whose Options.Dir is dir keeps its continuous backup.
func BackupDir(dir string) string { return filepath.Join(dir, "backup") }

// BackupSpecs lists Keelson without and with continuous backup.
func BackupSpecs(bin string) []Spec {
	specs := LargeSpecs(bin)
	without := specs[slices.IndexFunc(specs, func(s Spec) bool { return s.Name == Keelson })]
	with := without
	without.Title = "baseline"
	with.Name, with.Title, with.Backup = KeelsonBackup, "continuous backup", true
	return []Spec{without, with}
}

// TimeMachine returns the Spec of "keelson at", which serves the newest moment of the backup that s has written.
func (s Spec) TimeMachine() Spec {
	s.Backup, s.Pprof = false, ""
	s.args = func(p ports, o Options) []string {
		return []string{"at", "--from=" + BackupDir(o.Dir), "--listen-client-urls=http://" + p.client}
	}
	return s
}

// DataDir returns the --data-dir of a server whose Options.Dir is dir.
func DataDir(dir string) string { return filepath.Join(dir, "bench.etcd") }

// RestoreFlags make a restore write the store that a server whose Options.Dir is dir will open.
func RestoreFlags(dir string) []string {
	return []string{"--data-dir=" + DataDir(dir), "--name=bench", "--initial-cluster=bench=http://localhost:2380"}
}
