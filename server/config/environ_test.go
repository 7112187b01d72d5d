package config

import (
	"errors"
	"flag"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestVariablesOfOtherPrograms checks that the variables of a backup script in the same pod do not stop the server.
func TestVariablesOfOtherPrograms(t *testing.T) {
	for _, environ := range []string{
		"ETCD_BACKUP_DIR=/backups",
		"ETCD_BACKUP_KEEP=7d",
		"ETCD_BACKUP_KEEP=7",
		"ETCD_BACKUP_KEEP_FOR=30",
		"ETCD_BACKUP_KEEP_FOR=-1h",
		"ETCD_BACKUP_S3_BUCKET=b",
		"ETCD_HISTORY_RETENTION=5",
		"ETCD_HISTORY_RETENTION=-5h",
		"ETCD_DATASTORE_PASSWORD_FILE=/run/secrets/db",
	} {
		o, warnings := load(t, Input{Environ: []string{environ}})
		name, value, _ := strings.Cut(environ, "=")
		if got := warnedFlags(warnings); !slices.Equal(got, []string{name}) {
			t.Errorf("%s: got warnings %v, want one about this variable", environ, warnings)
		}
		for _, w := range warnings {
			if w.Flag == name && (!strings.Contains(w.Text, "KEELSON_"+strings.TrimPrefix(name, "ETCD_")) || strings.Contains(w.Text, value+" ")) {
				t.Errorf("%s: the warning must name the KEELSON_ variable and omit the value: %s", environ, w.Text)
			}
		}
		if o.BackupDir != "" || o.BackupKeep != 0 || o.BackupKeepFor != 0 || o.BackupS3Bucket != "" || o.HistoryRetention != 0 || o.DatastorePasswordFile != "" {
			t.Errorf("%s: the variable was applied, want it ignored: %+v", environ, o)
		}
	}
}

// TestFatalVariables covers invalid variables that must be errors. Ignoring them would stop backups or select the wrong database.
func TestFatalVariables(t *testing.T) {
	for environ, says := range map[string]string{
		"ETCD_BACKUP_SCHEDULE=@daily":                                           "--backup-schedule needs a destination for the backups",
		"ETCD_BACKUP_SCHEDULE=@daily ETCD_BACKUP_DIR=d ETCD_BACKUP_KEEP=7d":     "ETCD_BACKUP_KEEP: parse error: --backup-keep takes a whole number",
		"KEELSON_BACKUP_SCHEDULE=@daily ETCD_BACKUP_DIR=d ETCD_BACKUP_KEEP=7d":  "ETCD_BACKUP_KEEP: parse error",
		"KEELSON_BACKUP_SCHEDULE=@daily ETCD_BACKUP_DIR=d ETCD_BACKUP_KEEP=-1":  "--backup-keep must not be negative",
		"ETCD_BACKUP_SCHEDULE=@daily ETCD_BACKUP_DIR=d ETCD_BACKUP_S3_BUCKET=b": "cannot be used together",
		"ETCD_DATASTORE=mysql://db/etcd":                                        "ETCD_DATASTORE: --datastore: only postgres:// is supported",
		"KEELSON_BACKUP_KEEP=7d":                                                `invalid value "7d" for KEELSON_BACKUP_KEEP: parse error: --backup-keep takes a whole number`,
		"KEELSON_HISTORY_RETENTION=7":                                           "parse error: --history-retention takes a duration such as 90s, 12h or 7d",
		"KEELSON_BACKUP_DIR=d":                                                  "--backup-dir is given without --backup-schedule",
	} {
		if _, _, err := Load(Input{Environ: strings.Fields(environ)}); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: got %v, want %s", environ, err, says)
		}
	}
}

// TestOwnVariables checks the precedence of flags, KEELSON_ variables and ETCD_ variables.
func TestOwnVariables(t *testing.T) {
	schedule := []string{"KEELSON_BACKUP_SCHEDULE=@daily"}
	for _, c := range []struct {
		args, environ string
		dir, bucket   string
		warnedFlags   []string
	}{
		{environ: "KEELSON_BACKUP_DIR=a", dir: "a"},
		{environ: "ETCD_BACKUP_DIR=b", dir: "b"},
		{environ: "KEELSON_BACKUP_DIR=a ETCD_BACKUP_DIR=b", dir: "a", warnedFlags: []string{"ETCD_BACKUP_DIR"}},
		{environ: "KEELSON_BACKUP_DIR= ETCD_BACKUP_DIR=b", dir: "b"},
		{args: "--backup-dir=c", environ: "ETCD_BACKUP_DIR=b", dir: "c", warnedFlags: []string{"ETCD_BACKUP_DIR"}},
		{environ: "KEELSON_BACKUP_S3_BUCKET=a ETCD_BACKUP_DIR=b", bucket: "a", warnedFlags: []string{"ETCD_BACKUP_DIR"}},
	} {
		o, warnings := load(t, Input{Args: strings.Fields(c.args), Environ: append(strings.Fields(c.environ), schedule...)})
		if o.BackupDir != c.dir || o.BackupS3Bucket != c.bucket || !slices.Equal(warnedFlags(warnings), c.warnedFlags) {
			t.Errorf("want %+v, got dir %q, bucket %q, warnings %v", c, o.BackupDir, o.BackupS3Bucket, warnings)
		}
	}
	_, _, err := Load(Input{Args: []string{"--history-retention=1h"}, Environ: []string{"KEELSON_HISTORY_RETENTION=2h"}})
	if !errors.Is(err, ErrShadowedEnv) {
		t.Errorf("flag and variable both set: got %v, want ErrShadowedEnv", err)
	}
	if o, _ := load(t, Input{Environ: []string{"ETCD_HISTORY_RETENTION=2h", "ETCD_SNAPSHOT_DIR=/x", "ETCD_DATASTORE=postgres://db/a"}}); o.HistoryRetention != 2*time.Hour || o.SnapshotDir != "/x" || o.Datastore != "postgres://db/a" {
		t.Errorf("the options do not match the ETCD_ variables: %+v", o)
	}
}

// kubernetesNames matches the variables that Kubernetes sets for Services such as keelson or keelson-backup.
var kubernetesNames = regexp.MustCompile(`^KEELSON(_.*)?_(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$|^KEELSON_(SERVICE|PORT)(_|$)`)

// TestVariablesOfKubernetes checks that the variables set by Kubernetes match no flag and cause no warning.
func TestVariablesOfKubernetes(t *testing.T) {
	environ := []string{
		"KEELSON_PORT=tcp://10.0.0.1:2379", "KEELSON_SERVICE_HOST=10.0.0.1", "KEELSON_SERVICE_PORT=2379", "KEELSON_SERVICE_PORT_CLIENT=2379",
		"KEELSON_PORT_2379_TCP=tcp://10.0.0.1:2379", "KEELSON_PORT_2379_TCP_PROTO=tcp", "KEELSON_PORT_2379_TCP_PORT=2379", "KEELSON_PORT_2379_TCP_ADDR=10.0.0.1",
		"KEELSON_SOCKET_REUSE_PORT=tcp://10.0.0.4:80",
		"KEELSON_BACKUP_PORT=tcp://10.0.0.2:80", "KEELSON_BACKUP_SERVICE_HOST=10.0.0.2", "KEELSON_DATASTORE_PORT_5432_TCP=tcp://10.0.0.3:5432",
	}
	for _, e := range environ {
		if name, _, _ := strings.Cut(e, "="); !kubernetesNames.MatchString(name) {
			t.Errorf("the pattern does not know %s", name)
		}
	}
	if _, warnings := load(t, Input{Environ: environ}); len(warnedFlags(warnings)) > 0 {
		t.Errorf("got warnings %v, want none about KEELSON_ variables", warnings)
	}
	o := Default()
	f, own := newFlags(&o), 0
	f.VisitAll(func(fl *flag.Flag) {
		for _, name := range f.variables(fl.Name) {
			if kubernetesNames.MatchString(name) && fl.Name != "socket-reuse-port" { // its value tells the two apart, as shown above
				t.Errorf("--%s has the variable %s, which Kubernetes sets beside a Service", fl.Name, name)
			}
			if strings.HasPrefix(name, ownPrefix) {
				own++
			}
		}
	})
	if own < 10 {
		t.Errorf("only %d variables of Keelson's own", own)
	}
}
