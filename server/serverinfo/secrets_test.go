package serverinfo

import "testing"

func TestFlagsHaveNoSecrets(t *testing.T) {
	for _, c := range []struct {
		flag  string
		value any
		want  string
	}{
		{"initial-cluster-token", "SECRET", notShown},
		{"key-file", "SECRET", notShown},
		{"cert-file", "-----BEGIN PRIVATE KEY----- SECRET", notShown},
		{"backup-recipient", []string{"age1x", "AGE-SECRET-KEY-1X"}, notShown},
		{"datastore", "host=db password=SECRET", notShown},
		{"datastore", "postgres://u:SE @/CRET@db/k?sslkey=SECRET", "postgres://…@db/k?…"},
		{"datastore", "postgres://db/k?x=SE@CRET", notShown},
		{"discovery-endpoints", []string{"u:SE", "CRET@a:1"}, "…@a:1"},
		{"auth-token", "jwt,priv-key=SECRET", "jwt"},
		{"auth-token-ttl", 300, "300"},
		{"key-file", "", ""},
		{"backup-schedule", "@daily", "@daily"},
		{"initial-cluster", "a=http://a:1,b=http://b:1", "a=http://a:1,b=http://b:1"},
	} {
		if got := flagsText(map[string]any{c.flag: c.value}); got != "--"+c.flag+"="+c.want+"\n" {
			t.Errorf("%v: got %s", c, got)
		}
	}
}

func TestMask(t *testing.T) {
	for text, want := range map[string]string{
		`{"a":"https://u:SECRET@h:1"}`:                `{"a":"https://…@h:1"}`,
		`"get \"s3://b/p?a=SECRET\u0026b=SECRET\" x"`: `"get \"s3://b/p?…\" x"`,
		`dial u:SECRET@h:1?t=SECRET failed`:           `dial …@h:1?… failed`,
		`see docs/start.md#next. Is http://h:1 well?`: `see docs/start.md#next. Is http://h:1 well?`,
	} {
		if got := MaskSecrets(text); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestMaskKeepsTheNamesOfFlags(t *testing.T) {
	for text, want := range map[string]string{
		"--datastore=postgres://u:p@ss@db/k": "--datastore=postgres://…@db/k",
		"--endpoints=u:--p=q@host":           "--endpoints=…@host",
		"--backup-schedule=@daily":           "--backup-schedule=@daily",
	} {
		if got := MaskSecrets(text); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
