package backup

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// ErrNoCredentials means that no source of credentials is configured.
var ErrNoCredentials = errors.New("backup: no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --backup-s3-credentials-file")

// CredentialSource is a place that has the credentials for a bucket.
type CredentialSource struct {
	// Name stands for the source in errors.
	Name string
	// Get is called for every request, unless its last result has an expiry. The client trusts the bucket's CAs.
	// An error must not quote a secret.
	Get func(ctx context.Context, client *http.Client) (credentials.Value, error)
	// OfMachine is set if every user of the machine has this source.
	OfMachine bool
}

// StaticKeys returns a source of keys that never change. The session token may be empty.
func StaticKeys(id, secret, token string) CredentialSource {
	return CredentialSource{Name: "AWS_ACCESS_KEY_ID", Get: func(context.Context, *http.Client) (credentials.Value, error) {
		return credentials.Value{AccessKeyID: id, SecretAccessKey: secret, SessionToken: token}, nil
	}}
}

func (s CredentialSource) read(ctx context.Context, client *http.Client) (credentials.Value, error) {
	v, err := s.Get(ctx, client)
	if err == nil && (v.AccessKeyID == "" || v.SecretAccessKey == "") { // minio would send unsigned requests
		err = errors.New("it has returned no keys")
	}
	if err != nil {
		return v, &sourceError{s.Name, err}
	}
	v.SignerType = credentials.SignatureV4
	return v, nil
}

// sourceError says which source of credentials has failed. It hides its cause from errors.Is: a missing file is no missing object.
type sourceError struct {
	name string
	err  error
}

func (e *sourceError) Error() string { return fmt.Sprintf("backup: %s: %v", e.name, e.err) }

// ExportCredentials returns the keys that s uses, as a credentials file with only the default profile. A service can use that file
// without the caller's variables and home directory. The result is nil if the machine's role applies. Keys that expire are refused.
func (s *S3) ExportCredentials(ctx context.Context) ([]byte, error) {
	from := s.o.Credentials
	if from.OfMachine {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, sourceTime)
	defer cancel()
	v, err := from.read(ctx, http.DefaultClient)
	if err != nil {
		return nil, err
	}
	if v.SessionToken != "" || !v.Expiration.IsZero() {
		return nil, fmt.Errorf("backup: %s: these credentials expire, and the server could not renew them: "+
			"use keys without a session token, or give --backup-s3-credentials-file", from.Name)
	}
	// After a space, a secret that begins with # or ; would be a comment.
	return fmt.Appendf(nil, "[default]\naws_access_key_id=%s\naws_secret_access_key=%s\n", v.AccessKeyID, v.SecretAccessKey), nil
}
