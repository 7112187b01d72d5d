package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestBackupToInEachSpelling(t *testing.T) {
	const wrong = "must be a directory, or s3://"
	for place, want := range map[string]string{ // the destination, or an error
		"/mnt/b":            "[/mnt/b]",
		"s3://b":            "[s3://b/]",
		"s3://tenant:b/p":   "[s3://tenant:b/p/]",
		"s3://b/p/q":        "[s3://b/p/q/]",
		"s3://b/why?":       "[s3://b/why?/]",
		"s3://b/p?region=r": wrong,
		"s3://host:9000/b":  wrong,
		"s3:/b":             wrong,
		"S3://b":            wrong,
		"gs://b":            wrong,
		"s3://me:secret@b":  wrong,
	} {
		for _, in := range eachSpelling(t, "backup-to="+place, "backup-schedule=@daily") {
			o, _, err := Load(in)
			got := "[" + o.BackupDestination().String() + "]"
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, want) || strings.Contains(got, "secret") {
				t.Errorf("%v: got %s, want %s", in, got, want)
			}
		}
	}
	if _, _, err := Load(Input{Args: []string{"--backup-to=d"}}); !strings.Contains(fmt.Sprint(err), "--backup-to is given without") {
		t.Errorf("a place without backups: %v", err)
	}
}

// TestFormerFlagsOfTheDestination gives them beside --backup-to, so that nothing else stops the server.
func TestFormerFlagsOfTheDestination(t *testing.T) {
	for _, name := range []string{"backup-dir", "backup-s3-bucket", "backup-s3-prefix"} {
		for _, in := range eachSpelling(t, name+"=x", "backup-to=s3://b", "backup-schedule=@daily") {
			_, _, err := Load(in)
			if got := strings.ReplaceAll(fmt.Sprint(err), "KEELSON_BACKUP_TO", "backup-to"); !strings.Contains(got, "backup-to (a directory, or s3://BUCKET/PREFIX)") {
				t.Errorf("%v: got error %v, want one that names backup-to", in, err)
			}
		}
		_, warnings, err := Load(Input{Environ: []string{variable(etcdPrefix, name) + "=x", "KEELSON_BACKUP_SCHEDULE=@daily"}})
		if !strings.Contains(fmt.Sprint(err), "--backup-to DIR") || !strings.Contains(fmt.Sprint(warnings), "KEELSON_BACKUP_TO") {
			t.Errorf("the ETCD_ variable of %s: got warnings %v and error %v", name, warnings, err)
		}
	}
}

// eachSpelling returns settings of the form name=value as flags, as variables, and as a file.
func eachSpelling(t *testing.T, settings ...string) []Input {
	var flags, variables Input
	text := ""
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		flags.Args = append(flags.Args, "--"+setting)
		variables.Environ = append(variables.Environ, variable(ownPrefix, name)+"="+value)
		text += fmt.Sprintf("%s: %q\n", name, value)
	}
	return []Input{flags, variables, fromFile(t, text)}
}
