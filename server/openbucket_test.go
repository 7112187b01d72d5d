package server

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// OpenBucket finds the bucket in the options for backups, also if it is that of the witness.
func TestOpenBucketGetsTheReleasedOptions(t *testing.T) {
	o := config.Options{Name: "a", BackupDir: "/mnt", Witness: "s3://w/p", BackupS3Region: "r"}
	witness, err := o.WitnessDestination()
	assert.OK(t, err)
	var got config.Options
	host := Host{OpenBucket: func(o config.Options, _ func(string) string) (backup.Target, error) {
		got = o
		return nil, nil
	}}
	_, err = host.s3Opener(o)(witness)
	assert.OK(t, err)
	assert.Equal(t, strings.Join([]string{got.Name, got.BackupDir, got.BackupS3Bucket, got.BackupS3Prefix, got.BackupS3Region}, "|"), "a||w|p|r")

	if _, err := (Host{}).s3Opener(o)(destination.S3("b", "")); err == nil || !strings.Contains(err.Error(), "OpenBucket") {
		t.Errorf("without OpenBucket: got %v", err)
	}
}
