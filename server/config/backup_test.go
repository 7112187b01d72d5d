package config

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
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
		return Input{Args: []string{"--config-file", writeFile(t, "backup-continuous: 500ms\nbackup-s3-bucket: b\nrestore-if-empty: true\n"+
			"backup-identity-file: k\nbackup-store: s\nbackup-s3-sse: aws:kms\nbackup-s3-sse-kms-key-id: i\n"+recipients)}}
	}
	for _, in := range []Input{
		{Args: strings.Fields("--backup-continuous=500ms --backup-s3-bucket=b --restore-if-empty --backup-identity-file=k --backup-store=s " +
			"--backup-s3-sse=aws:kms --backup-s3-sse-kms-key-id=i --backup-recipient=" + a + " --backup-recipient=" + b)},
		{Environ: strings.Fields("KEELSON_BACKUP_CONTINUOUS=500ms ETCD_BACKUP_S3_BUCKET=b KEELSON_RESTORE_IF_EMPTY=true KEELSON_BACKUP_IDENTITY_FILE=k " +
			"KEELSON_BACKUP_STORE=s KEELSON_BACKUP_S3_SSE=aws:kms KEELSON_BACKUP_S3_SSE_KMS_KEY_ID=i KEELSON_BACKUP_RECIPIENT=" + a + "," + b)},
		file("backup-recipient: [" + a + ", " + b + "]"),
		file("backup-recipient: " + a + "," + b),
		file("Backup-Recipient: |\n  " + a + "\n  " + b),
	} {
		o, warnings := load(t, in)
		keys, err := agekeys.Recipients(o.BackupRecipients)
		if err != nil || fmt.Sprint(keys) != fmt.Sprint([]string{a, b}) || len(warnedFlags(warnings)) > 0 || o.BackupContinuous != 500*time.Millisecond ||
			!o.RestoreIfEmpty || o.BackupS3Bucket+o.BackupIdentityFile+o.BackupStore+o.BackupS3SSE+o.BackupS3SSEKMSKeyID != "bksaws:kmsi" {
			t.Errorf("%+v: got options %+v, warnings %v and error %v, want the given options", in, o, warnings, err)
		}
	}
}

func TestBackupFlagsAreNotIgnored(t *testing.T) {
	secret, public := newKey(t)
	const on, restores = "--backup-continuous=5s --backup-dir=d ", "--restore-if-empty --backup-dir=d "
	const bucket = "--backup-continuous=5s --backup-s3-bucket=b "
	for args, want := range map[string]string{
		on + "--backup-keep-for=7d --datastore=memory:": "",
		on + "--backup-schedule=@daily --backup-keep=3": "",
		"--backup-continuous=10ms --backup-dir=d":       "",
		"--backup-continuous=1h --backup-dir=d":         "",
		restores + "--backup-identity-file=k":           "",
		bucket + "--backup-s3-sse=AES256":               "",
		"--backup-continuous=9ms --backup-dir=d":        "from 10ms to 1h",
		"--backup-continuous=61m --backup-dir=d":        "from 10ms to 1h",
		"--backup-continuous=-5s --backup-dir=d":        "from 10ms to 1h",
		"--backup-continuous=5s":                        "--backup-continuous needs a destination",
		"--restore-if-empty":                            "--restore-if-empty needs a destination",
		on + "--backup-dir=s3://b/p":                    "as --backup-to",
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

		on + "--backup-unencrypted":                                    "",
		"--backup-schedule=@daily --backup-dir=d --backup-unencrypted": "",
		on + "--backup-unencrypted --backup-recipient=" + public:       "exclude each other",
		restores + "--backup-unencrypted":                              "--backup-unencrypted is given without",
		"--backup-unencrypted":                                         "--backup-unencrypted is given without",
	} {
		o, _, err := Load(Input{Args: strings.Fields(args)})
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) || strings.Contains(fmt.Sprint(err, o.Settings()), secret) {
			t.Errorf("%s: got error %v, want %q, and no secret in the error or the settings", args, err, want)
		}
	}
	for args, want := range map[string]string{
		on + "--backup-s3-prefix=p":                      "backup-s3-prefix",
		"--backup-schedule=@daily --backup-dir=s3://b/p": "backup-dir",
		on + "--data-dir=./d/":                           "backup-dir",
		on + "--data-dir=data --backup-dir=data/b":       "backup-dir",
		on + "--data-dir=data --backup-dir=data2":        "",
		on + "--data-dir=d/data":                         "",
		on + restores + "--backup-identity-file=k":       "backup-identity-file",
		restores + "--backup-identity-file=k":            "",

		on + restores + "--backup-identity-file=k --backup-unencrypted": "",
	} {
		if _, warnings := load(t, Input{Args: strings.Fields(args)}); !slices.Equal(warnedFlags(warnings), strings.Fields(want)) {
			t.Errorf("%s: got warnings %v, want %q", args, warnings, want)
		}
	}
}

// TestBackupStoreOfAnotherProgram checks that a server does not take over a variable that releases have ignored.
func TestBackupStoreOfAnotherProgram(t *testing.T) {
	o, warnings := load(t, Input{Environ: []string{"ETCD_BACKUP_SCHEDULE=@daily", "ETCD_BACKUP_DIR=d", "ETCD_BACKUP_STORE=s3"}})
	if o.BackupStore != "" || !slices.Equal(warnedFlags(warnings), []string{"ETCD_BACKUP_STORE"}) {
		t.Errorf("got store %q and warnings %v, want only a warning", o.BackupStore, warnings)
	}
}
