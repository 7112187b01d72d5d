package server

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
)

func TestServerInfoHasNoSecret(t *testing.T) {
	key := "AGE-SECRET-KEY-1" + strings.Repeat("Q", 58)
	for _, o := range []config.Options{
		{Datastore: "postgres://u:SECRET@db/k?sslpassword=SECRET"},
		{Datastore: "host=db password=SECRET"},
		{BackupS3: destination.S3Settings{Endpoint: "https://u:SECRET@s3"}},
		{BackupTo: "s3://b", BackupS3: destination.S3Settings{Endpoint: "https://u:SECRET@s3"}},
		{BackupTo: "s3://u:SECRET@b"},
		{BackupIdentityFile: key},
		{BackupRecipients: []string{key}},
	} {
		if text, err := json.Marshal(serverInfoOf(&o)); err != nil || strings.Contains(string(text), "SECRET") {
			t.Errorf("got %s and the error %v", text, err)
		}
	}
}
