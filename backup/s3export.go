package backup

import (
	"context"
	"fmt"
	"net/http"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// ExportCredentials returns the keys that s uses, as a credentials file with only the default profile. A service can use that file
// without the caller's variables and home directory. The result is nil if the machine's role applies. Keys that expire are refused.
func (s *S3) ExportCredentials(ctx context.Context) ([]byte, error) {
	from, err := s.findSource()
	if err != nil || from.name == machineRole {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, sourceTime)
	defer cancel()
	v, err := from.read(&credentials.CredContext{Client: http.DefaultClient, Endpoint: s.endpoint.String(), Context: ctx})
	if err != nil {
		return nil, err
	}
	if v.SessionToken != "" || !v.Expiration.IsZero() {
		return nil, fmt.Errorf("backup: %s: these credentials expire, and the server could not renew them: "+
			"use keys without a session token, or give --backup-s3-credentials-file", from.name)
	}
	return fmt.Appendf(nil, "[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", v.AccessKeyID, v.SecretAccessKey), nil
}
