package config

import (
	"fmt"
	"testing"
)

// TestWrittenFiles loads the files that init and join of 0.6 have written, with the variables of the package's unit and keelson.env.
// 0.5 writes the same files. Only the directory in them was replaced. These files must keep working, so never edit them.
func TestWrittenFiles(t *testing.T) {
	const pair = "s3://backups/prod/ s3://backups/witness http://127.0.0.1:9000 5s 720h0m0s 1 false strict"
	for name, want := range map[string]string{
		"init":         "a /srv/a/data /srv/a/pki " + pair,
		"join":         "b /srv/b/data /srv/b/pki " + pair,
		"init-relaxed": "s /srv/single/data /srv/single/pki /srv/backups   5s 720h0m0s 0 true relaxed",
	} {
		o, warnings := load(t, Input{Environ: []string{
			"ETCD_CONFIG_FILE=testdata/written/" + name + ".yaml", "ETCD_NAME=host", "ETCD_DATA_DIR=/var/lib/keelson/data",
			"ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379", "ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379",
		}})
		got := fmt.Sprintln(o.Name, o.DataDir, o.PKIDir, o.BackupDestination(), o.Witness, o.BackupS3.Endpoint, o.BackupContinuous, o.BackupKeepFor,
			len(o.BackupRecipients), o.RestoreIfEmpty, o.Sync)
		if got != want+"\n" {
			t.Errorf("%s:\n got %swant %s", name, got, want)
		}
		for _, w := range warnings {
			if !ofEtcd(w.Flag) {
				t.Errorf("%s: got the warning %v", name, w)
			}
		}
	}
}
