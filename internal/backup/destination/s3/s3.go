// Package s3 registers the scheme s3://. A program that imports it links the S3 client.
package s3

import (
	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/destination"
)

func init() {
	destination.Register(destination.SchemeS3, destination.Scheme{
		Open: func(d destination.Destination) (backup.Target, error) { return backup.OpenS3(d.S3Options()) },
		Variables: []string{
			"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS",
			"AWS_EC2_METADATA_DISABLED", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
		},
	})
}
