package config

import (
	"slices"
	"strings"
	"testing"
)

func TestMisspeltVariables(t *testing.T) {
	for environ, meant := range map[string]string{
		"KEELSON_LOG_LEVL=debug":   "KEELSON_LOG_LEVEL",
		"ETCD_LOGLEVEL=debug":      "ETCD_LOG_LEVEL",
		"ETCD_PATROL_INTERVALL=1h": "KEELSON_PATROL_INTERVAL",
		"KEELSON_ANYTHING=1":       "",
		"KEELSON_PORT=2379":        "",
	} {
		want := Warning{Text: "unrecognized environment variable"}
		if want.Flag, _, _ = strings.Cut(environ, "="); meant != "" {
			want.Text += ": did you mean " + meant + "?"
		}
		for _, in := range []Input{{}, fromFile(t, "name: m1")} {
			in.Environ = []string{environ, "KEELSON_PORT_2379_TCP_ADDR=10.0.0.1", "ETCD_PORT=tcp://10.0.0.1:2379", "ETCD_CLIENT_SERVICE_PORT_GRPC=2379"}
			if _, got, err := Parse(in); err != nil || !slices.Equal(got, []Warning{want}) {
				t.Errorf("%s %v: got warnings %v and error %v, want %v", environ, in.Args, got, err, want)
			}
		}
	}
}

func TestCarriageReturn(t *testing.T) {
	for name, in := range map[string]Input{
		"ETCD_DATA_DIR":          {Environ: []string{"ETCD_DATA_DIR=d\r"}},
		"KEELSON_DATASTORE_NAME": {Environ: []string{"KEELSON_DATASTORE_NAME=a\r"}},
		"ETCD_ELECTION_TIMEOUT":  {Environ: []string{"ETCD_ELECTION_TIMEOUT=1000\r"}},
		"ETCD_CONFIG_FILE":       {Environ: []string{"ETCD_CONFIG_FILE=etcd.yaml\r"}},
		"initial-cluster-token":  {Args: []string{"--initial-cluster-token", "t\r"}},
	} {
		if _, got, _ := Parse(in); len(got) != 1 || got[0].Flag != name || !strings.Contains(got[0].Text, "carriage return") {
			t.Errorf("%s: got warnings %v, want one about the carriage return", name, got)
		}
	}
	if o, _ := load(t, Input{Environ: []string{"ETCD_DATA_DIR=d\r"}}); o.DataDir != "d\r" {
		t.Errorf("got the data directory %q, want it unchanged", o.DataDir)
	}
}
