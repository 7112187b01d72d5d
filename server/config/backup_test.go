package config

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/base/agekeys"
)

func newKey(t *testing.T) (secret, public string) {
	t.Helper()
	key, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	return key.String(), key.Recipient().String()
}

func TestContinuousBackupOptions(t *testing.T) {
	_, a := newKey(t)
	_, b := newKey(t)
	file := func(recipients string) Input {
		return Input{Args: []string{"--config-file", writeFile(t, "backup-continuous: 500ms\nbackup-to: s3://b\nrestore-if-empty: true\n"+
			"backup-identity-file: k\nbackup-store: s\nbackup-s3-sse: aws:kms\nbackup-s3-sse-kms-key-id: i\n"+recipients)}}
	}
	for _, in := range []Input{
		{Args: strings.Fields("--backup-continuous=500ms --backup-to=s3://b --restore-if-empty --backup-identity-file=k --backup-store=s " +
			"--backup-s3-sse=aws:kms --backup-s3-sse-kms-key-id=i --backup-recipient=" + a + " --backup-recipient=" + b)},
		{Environ: strings.Fields("KEELSON_BACKUP_CONTINUOUS=500ms KEELSON_BACKUP_TO=s3://b KEELSON_RESTORE_IF_EMPTY=true KEELSON_BACKUP_IDENTITY_FILE=k " +
			"KEELSON_BACKUP_STORE=s KEELSON_BACKUP_S3_SSE=aws:kms KEELSON_BACKUP_S3_SSE_KMS_KEY_ID=i KEELSON_BACKUP_RECIPIENT=" + a + "," + b)},
		file("backup-recipient: [" + a + ", " + b + "]"),
		file("backup-recipient: " + a + "," + b),
		file("Backup-Recipient: |\n  " + a + "\n  " + b),
	} {
		o, warnings := load(t, in)
		keys, err := agekeys.Recipients(o.BackupRecipients)
		if err != nil || fmt.Sprint(keys) != fmt.Sprint([]string{a, b}) || len(warnedFlags(warnings)) > 0 || o.BackupContinuous != 500*time.Millisecond ||
			!o.RestoreIfEmpty || o.BackupTo+o.BackupIdentityFile+o.BackupStore+o.BackupS3.SSE+o.BackupS3.SSEKMSKeyID != "s3://bksaws:kmsi" {
			t.Errorf("%+v: got options %+v, warnings %v and error %v, want the given options", in, o, warnings, err)
		}
	}
}

func TestBackupFlagsAreNotIgnored(t *testing.T) {
	secret, public := newKey(t)
	const on, restores = "--backup-continuous=5s --backup-to=d ", "--restore-if-empty --backup-to=d "
	const bucket = "--backup-continuous=5s --backup-to=s3://b "
	for args, want := range map[string]string{
		on + "--backup-keep-for=7d --datastore=memory:": "",
		on + "--backup-schedule=@daily --backup-keep=3": "",
		"--backup-continuous=10ms --backup-to=d":        "",
		"--backup-continuous=1h --backup-to=d":          "",
		restores + "--backup-identity-file=k":           "",
		bucket + "--backup-s3-sse=AES256":               "",
		"--backup-continuous=9ms --backup-to=d":         "from 10ms to 1h",
		"--backup-continuous=61m --backup-to=d":         "from 10ms to 1h",
		"--backup-continuous=-5s --backup-to=d":         "from 10ms to 1h",
		"--backup-continuous=5s":                        "--backup-continuous needs a destination",
		"--restore-if-empty":                            "--restore-if-empty needs a destination",
		on + "--backup-keep=3":                          "--backup-keep is given without --backup-schedule",
		"--backup-identity-file=k":                      "--backup-identity-file is given without --restore-if-empty",
		on + "--backup-store=s":                         "--backup-store is given without --restore-if-empty",
		on + "--backup-s3-sse=AES256":                   "--backup-s3-sse is given without a bucket",
		on + "--backup-recipient=":                      "the value is empty",
		on + "--backup-recipient=" + secret:             "this is a secret key",
		on + restores + "--backup-recipient=" + public:  "--restore-if-empty needs --backup-identity-file",
		restores + "--backup-identity-file=" + secret:   "this is the secret key itself",
		restores + "--backup-keep-for=7d":               "--backup-keep-for is given without",
		restores + "--backup-recipient=" + public:       "--backup-recipient is given without",
		restores + "--backup-s3-sse=AES256":             "--backup-s3-sse is given without --backup-schedule",
		bucket + "--backup-s3-sse=kms":                  "must be AES256 or aws:kms",
		bucket + "--backup-s3-sse-kms-key-id=i":         "needs --backup-s3-sse=aws:kms",

		on + "--backup-unencrypted":                                   "",
		"--backup-schedule=@daily --backup-to=d --backup-unencrypted": "",
		on + "--backup-unencrypted --backup-recipient=" + public:      "exclude each other",
		restores + "--backup-unencrypted":                             "--backup-unencrypted is given without",
		"--backup-unencrypted":                                        "--backup-unencrypted is given without",
	} {
		o, _, err := Load(Input{Args: strings.Fields(args)})
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) || strings.Contains(fmt.Sprint(err, o.Settings()), secret) {
			t.Errorf("%s: got error %v, want %q, and no secret in the error or the settings", args, err, want)
		}
	}
	for args, want := range map[string]string{
		on + "--backup-s3-region=r":                "backup-s3-region",
		on + "--data-dir=./d/":                     "backup-to",
		on + "--data-dir=data --backup-to=data/b":  "backup-to",
		on + "--data-dir=data --backup-to=data2":   "",
		on + "--data-dir=d/data":                   "",
		on + restores + "--backup-identity-file=k": "backup-identity-file",
		restores + "--backup-identity-file=k":      "",

		on + restores + "--backup-identity-file=k --backup-unencrypted": "",
	} {
		if _, warnings := load(t, Input{Args: strings.Fields(args)}); !slices.Equal(warnedFlags(warnings), strings.Fields(want)) {
			t.Errorf("%s: got warnings %v, want %q", args, warnings, want)
		}
	}
}
