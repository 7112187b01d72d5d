package config

import (
	"slices"
	"strings"
	"testing"
)

func TestEveryFlagHasOwnVariable(t *testing.T) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		for _, name := range g.flags {
			if g.unused || slices.Contains([]string{"config-file", "version", "discovery-fallback"}, name) {
				continue
			}
			text, _ := sampleValue(f.Lookup(name))
			want, _, _ := Parse(Input{Args: []string{"--" + name + "=" + text}})
			got, warnings, err := Parse(Input{Environ: []string{variable("KEELSON_", name) + "=" + text}})
			if a, b := newFlags(&got).Lookup(name).Value.String(), newFlags(&want).Lookup(name).Value.String(); err != nil || len(warnings) > 0 || a != b {
				t.Errorf("%s: got %q with warnings %v and error %v, want %q", name, a, warnings, err, b)
			}
		}
	}
	byFlag, _, _ := Parse(fromFile(t, "name: m1"))
	if o, _, err := Parse(Input{Environ: []string{"KEELSON_CONFIG_FILE=" + byFlag.ConfigFile, "KEELSON_VERSION=1.2"}}); err != nil || o.Name != "m1" {
		t.Errorf("KEELSON_CONFIG_FILE: got the name %q and error %v", o.Name, err)
	}
}

func TestOneOptionFromTwoSources(t *testing.T) {
	for _, c := range []struct{ args, environ, name, warned string }{
		{environ: "ETCD_NAME=a KEELSON_NAME=b", name: "b", warned: "ETCD_NAME"},
		{environ: "ETCD_NAME=a KEELSON_NAME=", name: "a"},
		{environ: "ETCD_NAME=a KEELSON_NAME=a ETCD_CLIENT_CERT_AUTH=1 KEELSON_CLIENT_CERT_AUTH=true", name: "a"},
		{args: "--name=a", environ: "KEELSON_NAME=a", name: "a"},
		{args: "--name=a", environ: "KEELSON_NAME=b", name: "a", warned: "KEELSON_NAME"},
	} {
		o, warnings, err := Parse(Input{Args: strings.Fields(c.args), Environ: strings.Fields(c.environ)})
		if err != nil || o.Name != c.name || strings.Join(warnedFlags(warnings), " ") != c.warned {
			t.Errorf("%+v: got the name %q, warnings %v and error %v", c, o.Name, warnings, err)
		}
	}
}

// TestProtectionIsNotIgnored has a refusal in says. If says is empty, the server must start.
func TestProtectionIsNotIgnored(t *testing.T) {
	const tls, backups = "ETCD_CERT_FILE=s.crt ETCD_KEY_FILE=s.key ", "backup-to: d\nbackup-continuous: 5s\n"
	for _, c := range []struct{ environ, file, says string }{
		{environ: "KEELSON_CLIENT_CERT_AUHT=yes", says: "mean KEELSON_CLIENT_CERT_AUTH?"},
		{environ: "ETCD_CLIENT_CERT_AUHT=true", says: "mean ETCD_CLIENT_CERT_AUTH?"},
		{environ: "keelson_trusted_ca_file=a", says: "mean KEELSON_TRUSTED_CA_FILE?"},
		{environ: "\ufeffKEELSON_TRUSTED_CA_FILE=a", says: `"\ufeffKEELSON_TRUSTED_CA_FILE"`},
		{environ: "KELSON_WITNESS=d", says: "mean KEELSON_WITNESS?"},
		{environ: "KEELSON_CA_FILE=a", says: "mean KEELSON_TRUSTED_CA_FILE?"},
		{environ: tls + "ETCD_CA_FILE=a", says: "mean ETCD_TRUSTED_CA_FILE?"},
		{environ: "KEELSON_BACKUP_RECIPIENTS=age1x", says: "mean KEELSON_BACKUP_RECIPIENT?"},
		{environ: "ETCD_BACKUP_RECIPIENT=age1x", says: "mean KEELSON_BACKUP_RECIPIENT?"},
		{environ: "ETCD_BACKUP_CONTINUOUS=5s", says: "mean KEELSON_BACKUP_CONTINUOUS?"},
		{environ: "KEELSON_DATA_STORE=postgres:x", says: "mean KEELSON_DATASTORE?"},
		{environ: "KEELSON_BACKUP_RECIPIENT_FILE=f", says: "mean KEELSON_BACKUP_RECIPIENT?"},
		{environ: "KEELSON_INITIAL_ROOT_PASSWORD=p", says: "mean KEELSON_INITIAL_ROOT_PASSWORD_FILE?"},
		{environ: "KEELSON_DATASTORE_ENDPOINT=postgres:x", says: "mean KEELSON_DATASTORE?"},
		{environ: "KEELSON_WITNESS_DIR=d", says: "mean KEELSON_WITNESS?"},
		{environ: "KEELSON_CLIENT_AUTH=true", says: "mean KEELSON_CLIENT_CERT_AUTH?"},
		{environ: "ETCD_ROOT_PASSWORD_FILE=f ETCD_DATASTORE_ENDPOINT=x KEELSON_CLIENT_CERT=f"},
		{environ: "KEELSON_CONFIGFILE=a", says: "mean KEELSON_CONFIG_FILE?"},
		{environ: "KEELSON_CLIENT_CERT_AUTH=false ETCD_CLIENT_CERT_AUTH=true", says: "different values"},
		{environ: "KEELSON_CLIENT_CERT_AUTH=true ETCD_CLIENT_CERT_AUTH=false"},
		{environ: "KEELSON_CLIENT_CERT_AUHT=false KEELSON_BACKUP_RECIPIENTS="},
		{environ: "ETCD_CA_FILE=a ETCD_CERTFILE=a ETCD_CLIENT_CRT_FILE=a ETCD_CLIENT_CERT_PATH=a ETCD_BACKUP_TO=d ETCD_BACKUP_RECIPIENT=root"},
		{environ: tls + "ETCD_CA_FILE=a ETCD_TRUSTED_CA_FILE=a"},
		{environ: "KEELSON_PEERS_PORT=tcp://10.0.0.1:1 KEELSON_BACKUP_PORT=tcp://10.0.0.1:1 ETCD_WITNESS_SERVICE_HOST=10.0.0.1"},

		{file: backups + "backup-recipients: [age1x]", says: "write backup-recipient at the top level"},
		{file: backups + "KEELSON_BACKUP_RECIPIENT: age1x", says: "write backup-recipient at the top level"},
		{file: backups + "backup: {recipient: age1x}", says: "backup.recipient: unknown key"},
		{file: backups + "backup-recipient: age1x\nbackup-recipient: age1y", says: "this key twice"},
		{file: "name: a\n---\nbackup-continuous: 5s", says: "only the first YAML document"},
		{file: "data_dir: d", says: "write data-dir at the top level"},
		{file: backups + "backup-recipients-file: f", says: "write backup-recipient at the top level"},
		{file: "initial-root-password: p", says: "write initial-root-password-file at the top level"},
		{file: "witnes: d", says: "write witness at the top level"},
		{file: "data-dir: a\ndata-dir: b\nbackup-recipients: []"},

		{file: backups, environ: "KEELSON_BACKUP_RECIPIENT=age1x", says: "KEELSON_BACKUP_RECIPIENT has no effect"},
		{file: backups, environ: "KEELSON_TRUSTED_CA_FILE=a", says: "KEELSON_TRUSTED_CA_FILE has no effect"},
		{file: "name: a", environ: "KEELSON_BACKUP_CONTINUOUS=5s", says: "KEELSON_BACKUP_CONTINUOUS has no effect"},
		{file: "name: a", environ: "KEELSON_DATASTORE=postgres:x", says: "KEELSON_DATASTORE has no effect"},
		{file: "name: a", environ: "KEELSON_BACKUP_RECIPIENT=age1x ETCD_BACKUP_KEEP=7 ETCD_DATA_DIR=d"},
		{file: "name: a", environ: "ETCD_DATASTORE=postgres:x", says: "mean KEELSON_DATASTORE?"},
	} {
		var in Input
		if c.file != "" {
			in = fromFile(t, c.file)
		}
		in.Environ = strings.Fields(c.environ)
		if _, _, err := Parse(in); (err != nil) != (c.says != "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%+v: got error %v", c, err)
		}
	}
}
