package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestBackupToInEachSpelling(t *testing.T) {
	const together, wrong = "cannot be used together", "must be a directory, or s3://"
	for settings, want := range map[string]string{ // the directory, the bucket and the prefix, or an error
		"backup-to=/mnt/b":                    "[/mnt/b||]",
		"backup-to=s3://b":                    "[|b|]",
		"backup-to=s3://tenant:b/p":           "[|tenant:b|p]",
		"backup-to=s3://host:9000/b":          wrong,
		"backup-to=s3://b/p/q":                "[|b|p/q]",
		"backup-to=d backup-dir=d":            together,
		"backup-to=d backup-s3-bucket=b":      together,
		"backup-to=s3://b backup-s3-prefix=p": together,
		"backup-to=s3:/b":                     wrong,
		"backup-to=S3://b":                    wrong,
		"backup-to=gs://b":                    wrong,
		"backup-to=s3://me:secret@b":          wrong,
	} {
		var flags, variables Input
		text, file := "", filepath.Join(t.TempDir(), "config.yaml")
		for setting := range strings.FieldsSeq(settings + " backup-schedule=@daily") {
			name, value, _ := strings.Cut(setting, "=")
			flags.Args = append(flags.Args, "--"+setting)
			variables.Environ = append(variables.Environ, Variables(name)[0]+"="+value)
			text += fmt.Sprintf("%s: %q\n", name, value)
		}
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, in := range []Input{flags, variables, {Args: []string{"--config-file", file}}} {
			o, _, err := Load(in)
			got := fmt.Sprintf("[%s|%s|%s]", o.BackupDir, o.BackupS3Bucket, o.BackupS3Prefix)
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, want) || strings.Contains(got, "secret") {
				t.Errorf("%s as %v: got %s, want %s", settings, in, got, want)
			}
		}
	}
	if _, _, err := Load(Input{Args: []string{"--backup-to=d"}}); !strings.Contains(fmt.Sprint(err), "--backup-to is given without") {
		t.Errorf("a place without backups: %v", err)
	}
}
