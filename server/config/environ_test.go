package config

import (
	"errors"
	"flag"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestVariablesOfOtherPrograms checks that the variables of a backup script in the same pod do not stop the server.
func TestVariablesOfOtherPrograms(t *testing.T) {
	want, _ := load(t, Input{})
	for _, environ := range []string{
		"ETCD_BACKUP_TO=/backups",
		"ETCD_BACKUP_DIR=/backups",
		"ETCD_BACKUP_KEEP=7",
		"ETCD_BACKUP_KEEP_FOR=30d",
		"ETCD_BACKUP_S3_BUCKET=b",
		"ETCD_BACKUP_S3_ENDPOINT=https://s3.example",
		"ETCD_HISTORY_RETENTION=5",
		"ETCD_DATASTORE_PASSWORD_FILE=/run/secrets/db",
		"ETCD_PEERS=http://a.example:2380",
	} {
		o, warnings := load(t, Input{Environ: []string{environ}})
		name, _, _ := strings.Cut(environ, "=")
		if !slices.Equal(warnedFlags(warnings), []string{name}) || !strings.Contains(fmt.Sprint(warnings), "did you mean KEELSON_") {
			t.Errorf("%s: got warnings %v, want one that names the KEELSON_ variable", environ, warnings)
		}
		if !reflect.DeepEqual(o, want) {
			t.Errorf("%s: the variable was applied, want it ignored: %+v", environ, o)
		}
	}
}

// TestEtcdVariableOfOwnFlag has the variables that 0.6 read. A server that would act differently without one must not start.
func TestEtcdVariableOfOwnFlag(t *testing.T) {
	const database, bucket = " KEELSON_DATASTORE=postgres://db/a", " KEELSON_BACKUP_TO=s3://b KEELSON_BACKUP_CONTINUOUS=5s"
	for _, environ := range []string{
		"DATASTORE=postgres://db/a", "DATASTORE_NAME=other" + database, "DATASTORE_PASSWORD_FILE=f" + database,
		"HISTORY_RETENTION=2h", "HISTORY_CERTIFICATE_NAMES=true", "METRICS_NAME_PREFIXES=true", "PATROL_INTERVAL=1h",
		"FORCE_NEW_CLUSTER_BUMP_REVISION=5", "ANSWER_BUDGET_BYTES=1GiB", "SNAPSHOT_DIR=d", "NO_DIRECT_IO=true",
		"SYNC=relaxed", "SYNC_INTERVAL=5s", "SYNC_RELAXED_PREFIXES=/a", "BACKUP_SCHEDULE=@daily",
		"BACKUP_KEEP=7" + bucket, "BACKUP_KEEP_FOR=7d" + bucket, "BACKUP_UNENCRYPTED=true" + bucket,
		"BACKUP_S3_ENDPOINT=https://s3.example" + bucket, "BACKUP_S3_REGION=r" + bucket, "BACKUP_S3_ADDRESSING=path" + bucket,
		"BACKUP_S3_CREDENTIALS_FILE=f" + bucket, "BACKUP_S3_TRUSTED_CA_FILE=f KEELSON_WITNESS=s3://b",
	} {
		name, _, _ := strings.Cut(environ, "=")
		list, want := strings.Fields("ETCD_"+environ), "did you mean KEELSON_"+name+"?"
		if _, _, err := Parse(Input{Environ: list}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: the server has the error %v, want %s", list, err, want)
		}
		if all := UnrecognizedVariables(list[:1]); len(all) != 1 || !strings.Contains(fmt.Sprint(all[0].Err), want) {
			t.Errorf("%s: a command gets %v, want %s", list, all, want)
		}
		if _, _, err := Parse(Input{Environ: append(list, strings.Fields("KEELSON_"+environ)...)}); err != nil {
			t.Errorf("%s beside its KEELSON_ variable: %v", list, err)
		}
	}
}

func TestOwnVariables(t *testing.T) {
	for environ, says := range map[string]string{
		"KEELSON_BACKUP_KEEP=7d":      `invalid value "7d" for KEELSON_BACKUP_KEEP: parse error: --backup-keep takes a whole number`,
		"KEELSON_HISTORY_RETENTION=7": "parse error: --history-retention takes a duration such as 90s, 12h or 7d",
	} {
		if _, _, err := Load(Input{Environ: strings.Fields(environ)}); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: got %v, want %s", environ, err, says)
		}
	}
	_, _, err := Load(Input{Args: []string{"--history-retention=1h"}, Environ: []string{"KEELSON_HISTORY_RETENTION=2h"}})
	if !errors.Is(err, ErrShadowedEnv) {
		t.Errorf("flag and variable both set: got %v, want ErrShadowedEnv", err)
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
