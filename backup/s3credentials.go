package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// A source has sourceTime to answer, or renewalTime while the last credentials are still valid.
	sourceTime, renewalTime = 30 * time.Second, 2 * time.Second
	// renewalPause follows a failed renewal of credentials that expire, and a source that hangs.
	renewalPause = 30 * time.Second
)

// The names of two sources.
const containerRole, machineRole = "the role of the container", "the role of the machine"

// getter fetches credentials.
type getter func(*credentials.CredContext) (credentials.Value, error)

// source is a place that has credentials.
type source struct {
	name string
	get  getter
	// file is set for a file, which may be missing or empty while it is replaced.
	file bool
}

// keyring gives the clients of an S3 their credentials. Those that expire, such as a role's, serve for most of their life. Others are
// read for every request. If the source fails, the last credentials serve for as long as they are valid.
type keyring struct {
	find    func() (source, error)
	running calls
	doubted atomic.Bool // the bucket has refused the last credentials

	mu    sync.Mutex
	from  source // of last
	last  credentials.Value
	renew time.Time
}

// IsExpired implements credentials.Provider. It turns minio's own cache off.
func (k *keyring) IsExpired() bool { return true }

// Retrieve implements credentials.Provider.
func (k *keyring) Retrieve() (credentials.Value, error) {
	return k.RetrieveWithCredContext(&credentials.CredContext{Client: http.DefaultClient})
}

// RetrieveWithCredContext implements credentials.Provider.
func (k *keyring) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if doubted := k.doubted.Swap(false); !doubted && k.valid() && time.Now().Before(k.renew) {
		return k.last, nil
	}
	limit := sourceTime
	if k.valid() {
		limit = renewalTime
	}
	ctx, cancel := context.WithTimeout(cmp.Or(cc.Context, context.Background()), limit)
	defer cancel()
	err := k.load(&credentials.CredContext{Client: cc.Client, Endpoint: cc.Endpoint, Context: ctx})
	if err != nil && !k.valid() {
		return credentials.Value{}, err
	}
	if err != nil {
		warn(ctx, fmt.Errorf("the last credentials stay in use: %w", err))
		if !k.last.Expiration.IsZero() || ctx.Err() != nil {
			k.renew = time.Now().Add(renewalPause)
		}
	}
	return k.last, nil
}

func (k *keyring) valid() bool {
	return k.last.AccessKeyID != "" && (k.last.Expiration.IsZero() || time.Now().Before(k.last.Expiration))
}

func (k *keyring) load(cc *credentials.CredContext) (err error) {
	from := k.from
	if !from.file {
		if from, err = k.find(); err != nil {
			return err
		}
	}
	// A credential_process or a file system may hang, whatever the context says.
	v, err := guarded(cc.Context, k.running, func(context.Context, *watchdog) (credentials.Value, error) { return from.read(cc) })
	if errors.Is(err, context.DeadlineExceeded) {
		err = &sourceError{from.name, errors.New("it does not respond")}
	}
	if err != nil {
		return err
	}
	k.from, k.last, k.renew = from, v, time.Time{}
	if !v.Expiration.IsZero() {
		k.renew = v.Expiration.Add(-time.Until(v.Expiration).Abs() / 5)
	}
	return nil
}

func (s source) read(cc *credentials.CredContext) (credentials.Value, error) {
	v, err := s.get(cc)
	if err == nil && (v.AccessKeyID == "" || v.SecretAccessKey == "") {
		err = errNoKeys
	}
	if err != nil {
		return v, &sourceError{s.name, err}
	}
	return v, nil
}

// sourceError says which source of credentials has failed. It hides its cause from errors.Is: a missing file is no missing object.
type sourceError struct {
	name string
	err  error
}

func (e *sourceError) Error() string { return fmt.Sprintf("backup: %s: %v", e.name, e.err) }

// findSource returns the first of the sources that S3Options.CredentialsFile lists. It sends no request.
func (s *S3) findSource() (source, error) {
	env := s.o.Getenv
	if s.o.CredentialsFile != "" {
		return s.profileSource(s.profileIn(s.o.CredentialsFile))
	}
	if keys, ok := s.variableSource(); ok {
		return keys, nil
	}
	p := s.profileIn(s.sharedFiles()...)
	var passed error
	if len(p.files) > 0 {
		found, err := s.profileSource(p)
		if err == nil {
			return found, nil
		}
		passed = err
	}
	_, unassumed := s.roleOf(p)
	if unassumed != nil && env("AWS_WEB_IDENTITY_TOKEN_FILE") == "" {
		return source{}, passed // the role of a container or a machine must not stand in for another
	}
	role, ok := s.roleSource()
	if !ok {
		return source{}, errors.Join(ErrNoCredentials, passed)
	}
	get := role.get
	role.get = func(cc *credentials.CredContext) (credentials.Value, error) {
		v, err := get(cc)
		if err != nil {
			err = errors.Join(err, passed)
		}
		return v, err
	}
	if unassumed != nil || env("AWS_PROFILE") != "" {
		return role.despite(passed), nil
	}
	return role, nil
}

// variableSource returns the keys in the environment.
func (s *S3) variableSource() (source, bool) {
	env := s.o.Getenv
	id, secret := env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY")
	return source{name: "AWS_ACCESS_KEY_ID", get: credentials.NewStaticV4(id, secret, env("AWS_SESSION_TOKEN")).GetWithContext}, id != "" && secret != ""
}

// despite returns a source that warns at each use that it stands in for a profile. A nil reason changes nothing.
func (s source) despite(reason error) source {
	get := s.get
	s.get = func(cc *credentials.CredContext) (credentials.Value, error) {
		v, err := get(cc)
		if err == nil && reason != nil {
			warn(cc.Context, fmt.Errorf("%s is used instead of what the profile asks for: %w", s.name, reason))
		}
		return v, err
	}
	return s
}

// sharedFiles returns the files of AWS's tools that come before a role.
func (s *S3) sharedFiles() (files []string) {
	env := s.o.Getenv
	for _, f := range [][2]string{{"AWS_SHARED_CREDENTIALS_FILE", "credentials"}, {"AWS_CONFIG_FILE", "config"}} {
		usual := filepath.Join(env("HOME"), ".aws", f[1])
		if named := env(f[0]); named != "" {
			files = append(files, named)
		} else if _, err := os.Stat(usual); err == nil && env("HOME") != "" && env("AWS_WEB_IDENTITY_TOKEN_FILE") == "" {
			files = append(files, usual)
		}
	}
	return files
}

// roleSource returns the role of a pod, a container or a machine. minio reads their other variables itself.
func (s *S3) roleSource() (source, bool) {
	env := s.o.Getenv
	var name, endpoint string
	switch {
	case env("AWS_WEB_IDENTITY_TOKEN_FILE") != "":
		name, endpoint = "the role of AWS_WEB_IDENTITY_TOKEN_FILE", env("AWS_ENDPOINT_URL_STS")
		if !isAmazon(s.endpoint) { // Amazon's endpoints for S3 serve nothing else
			endpoint = cmp.Or(endpoint, env("AWS_ENDPOINT_URL"))
		}
	case env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") != "" || env("AWS_CONTAINER_CREDENTIALS_FULL_URI") != "":
		name = containerRole
	case isAmazon(s.endpoint) && !strings.EqualFold(env("AWS_EC2_METADATA_DISABLED"), "true"):
		name, endpoint = machineRole, strings.TrimRight(env("AWS_EC2_METADATA_SERVICE_ENDPOINT"), "/")
	default:
		return source{}, false
	}
	return source{name: name, get: credentials.NewIAM(endpoint).GetWithContext}, true
}
