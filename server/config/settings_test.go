package config

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestFileOverridesFlags expects a warning for each flag and variable that a configuration file overrides.
func TestFileOverridesFlags(t *testing.T) {
	path := writeFile(t, "name: m1")
	args := strings.Fields("--quota-backend-bytes=77777777 --experimental-max-learners=2 -v")
	environ := []string{"ETCD_NAME=x", "ETCD_DATA_DIR=", "KEELSON_BACKUP_TO=x", "ETCD_BACKUP_KEEP=7d", "KEELSON_PORT=tcp://10.0.0.1:2379", "ETCD_VERSION=3"}
	ignored := []string{"ETCD_BACKUP_KEEP", "ETCD_NAME", "KEELSON_BACKUP_TO", "experimental-max-learners", "quota-backend-bytes"}
	for _, in := range []Input{
		{Args: append(slices.Clone(args), "--config-file="+path), Environ: environ},
		{Args: args, Environ: append(slices.Clone(environ), "ETCD_CONFIG_FILE="+path)},
		{Args: append(slices.Clone(args), "--config-file="+path), Environ: append(slices.Clone(environ), "ETCD_CONFIG_FILE=other")},
	} {
		want := slices.Clone(ignored)
		if slices.Contains(in.Environ, "ETCD_CONFIG_FILE=other") {
			want = append(want, "ETCD_CONFIG_FILE")
		}
		o, warnings, err := Load(in)
		got := warnedFlags(warnings)
		slices.Sort(got)
		slices.Sort(want)
		if err != nil || o.ConfigFile != path || !slices.Equal(got, want) {
			t.Errorf("%+v: %v, file %q, warnings\n got %v\nwant %v", in, err, o.ConfigFile, got, want)
		}
	}
}

func settingsOf(o Options) map[string]any {
	all := map[string]any{}
	for _, s := range o.Settings() {
		all[s.Flag] = s.Value
	}
	return all
}

func TestSettings(t *testing.T) {
	o, _ := load(t, Input{Args: strings.Fields("--name=m1 --quota-backend-bytes=7 --listen-client-urls=http://127.0.0.1:2,http://127.0.0.1:1 --advertise-client-urls=http://a:1 --corrupt-check-time=1h --pre-vote=false --log-outputs=stdout,a")})
	got := settingsOf(o)
	for flag, want := range map[string]any{
		"name": "m1", "data-dir": "m1.etcd", "quota-backend-bytes": int64(7), "listen-client-urls": []string{"http://127.0.0.1:1", "http://127.0.0.1:2"},
		"corrupt-check-time": time.Hour, "pre-vote": false, "log-outputs": []string{"a", "stdout"}, "initial-cluster": "m1=http://localhost:2380", "backup-keep": 0,
	} {
		if !reflect.DeepEqual(got[flag], want) {
			t.Errorf("%s: %#v, want %#v", flag, got[flag], want)
		}
	}
	for _, flag := range []string{"version", "max-wals", "discovery-password", "experimental-max-learners", "v"} {
		if _, there := got[flag]; there {
			t.Errorf("--%s is shown", flag)
		}
	}
}

func TestSettingsHaveNoSecrets(t *testing.T) {
	for _, args := range [][]string{
		{"--datastore=postgres://me:s3cret@db/etcd"},
		{"--datastore=postgres://me:s3cret@db:5432,db2:5432/etcd?sslmode=disable"},
		{"--datastore=postgres://db/etcd?user=me&password=s3cret"},
		{"--datastore=postgres://db/etcd?sslpassword=s3cret#s3cret"},
		{"--datastore=postgres://me:s3/s3cret@db/etcd"},
		{"--datastore=postgres://me:%s3cret@db/etcd"},
		{"--datastore=host=db password='a host=s3cret'"},
		{"--discovery-endpoints=127.0.0.1:1", "--discovery-token=t", "--discovery-user=me:s3cret"},
		{"--discovery-endpoints=127.0.0.1:1", "--discovery-token=t", "--discovery-user=me", "--discovery-password=s3cret"},
		{"--auth-token=jwt,sign-method=HS256,priv-key=s3cret"},
		{"--backup-schedule=@daily", "--backup-to=s3://b", "--backup-s3-endpoint=https://me:s3cret@s3.test"},
	} {
		o, _ := load(t, Input{Args: args})
		if text := fmt.Sprint(o.Settings()); strings.Contains(text, "s3cret") {
			t.Errorf("%q: the settings show the secret: %s", args, text)
		}
	}
	o, _ := load(t, Input{Args: []string{"--datastore=postgres://me:s3cret@db/etcd?sslmode=disable"}})
	if got := settingsOf(o)["datastore"]; got != "postgres://me@db/etcd?…" {
		t.Errorf("got datastore %v, want the URL without password and query", got)
	}
}

func TestShownArgumentsHideSecrets(t *testing.T) {
	got := ShownArguments([]string{
		"keelson", "--name=a", "--datastore=postgres://u:secret@h/d", "-datastore", "secret", "--user", "ann:secret", "--listen-client-urls=http://h:1",
		"postgres://u:secret@h/d", "--discovery-password=secret", "--password=",
	})
	want := []string{
		"keelson", "--name=a", "--datastore=…", "-datastore", "…", "--user", "…", "--listen-client-urls=http://h:1", "…", "--discovery-password=…", "--password=",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}
