package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

const pairPeers = "a=http://127.0.0.1:2380,b=http://127.0.0.1:2381"

func TestWitness(t *testing.T) {
	const pair, valid = "--peers=" + pairPeers + " --witness=", "<nil>"
	const access = " --backup-s3-endpoint=http://store.test --backup-s3-region=r --backup-s3-addressing=path --backup-s3-credentials-file=f" +
		" --backup-s3-trusted-ca-file=f --backup-s3-sse=aws:kms --backup-s3-sse-kms-key-id=k"
	for _, c := range []struct{ args, says string }{
		{pair + "/mnt/w", valid},
		{pair + "/data-w --data-dir=/data", valid},
		{pair + "/mnt/w --backup-to=/mnt/w --backup-continuous=1s", valid},
		{pair + "s3://bucket/w" + access, valid},
		{pair + "s3://bucket --backup-to=/mnt/b --backup-continuous=1s" + access, valid},
		{pair + "s3://bucket --backup-s3-sse=rot13", "must be AES256"},
		{pair + "/mnt/w --backup-s3-sse=AES256", "is given without"},
		{pair + "nfs://nas/w", "must be a directory"},
		{pair + "s3:/bucket", "must be a directory"},
		{pair + "s3://", "must be a directory"},
		{pair + "s3://key:hunter2@bucket", "must be a directory"},
		{pair + "a.etcd/w", "inside --data-dir"},
		{pair + "/wal --wal-dir=/wal", "inside --wal-dir"},
		{"--witness=/mnt/w", "without --peers"},
		{"--witness=/mnt/w --peers=a=http://127.0.0.1:2380", "needs two servers"},
		{"--witness=/mnt/w --datastore=memory:", "not possible with --datastore"},
	} {
		_, warnings, err := Load(Input{Args: strings.Fields("--name=a " + c.args)})
		if got := fmt.Sprint(err); !strings.Contains(got, c.says) || strings.Contains(got, "hunter2") || err == nil && len(warnings) > 0 {
			t.Errorf("%s: got %v and the warnings %v, want %q", c.args, err, warnings, c.says)
		}
	}
}

func TestWitnessSources(t *testing.T) {
	file := func(more string) []string {
		path := filepath.Join(t.TempDir(), "keelson.yaml")
		if err := os.WriteFile(path, []byte("name: a\npeers: "+pairPeers+"\n"+more), 0o600); err != nil {
			t.Fatal(err)
		}
		return []string{"--config-file=" + path}
	}
	variable := []string{"KEELSON_WITNESS=/mnt/w"}
	for _, in := range []Input{{Args: file("witness: /mnt/w")}, {Args: []string{"--name=a", "--peers=" + pairPeers}, Environ: variable}} {
		if o, _ := load(t, in); o.Witness != "/mnt/w" {
			t.Errorf("%v: got %q", in, o.Witness)
		}
	}
	for says, in := range map[string]Input{
		"set witness in": {Args: file(""), Environ: variable},
		"--witness is not possible with keelson host": {Host: true, Environ: variable},
	} {
		if _, _, err := Load(in); !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
}
