package s3

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// The credentials of the root account.
const (
	AccessKey = "keelson-test"
	SecretKey = "keelson-test-secret"
)

// Region is the region of all buckets.
const Region = "us-east-1"

// Options configure a server.
type Options struct {
	// Binary is the path of versitygw.
	Binary string
	// Dir is an existing directory. The caller removes it.
	Dir string
	// CertFile and KeyFile enable TLS.
	CertFile, KeyFile string
	// Versions lets buckets keep old versions of objects.
	Versions bool
}

// Server is an S3 server. It keeps its objects and its address when it is killed and started again.
type Server struct {
	o       Options
	address string
	process *child.Process
}

// Start starts a server and waits until it answers requests. Start creates no buckets.
func Start(ctx context.Context, o Options) (*Server, error) {
	port, err := ports.Free()
	if err != nil {
		return nil, fmt.Errorf("s3: %w", err)
	}
	s := &Server{o: o, address: ports.At(port)}
	for _, dir := range []string{s.objects(), s.meta(), s.versions()} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, fmt.Errorf("s3: %w", err)
		}
	}
	return s, s.Run(ctx)
}

func (s *Server) objects() string  { return filepath.Join(s.o.Dir, "objects") }
func (s *Server) meta() string     { return filepath.Join(s.o.Dir, "meta") }
func (s *Server) versions() string { return filepath.Join(s.o.Dir, "versions") }

// Run restarts a server after Kill.
func (s *Server) Run(ctx context.Context) error {
	args := []string{"--port", s.address, "--region", Region, "--health", "/healthy"}
	if s.o.CertFile != "" {
		args = append(args, "--cert", s.o.CertFile, "--key", s.o.KeyFile)
	}
	args = append(args, "posix", "--sidecar", s.meta())
	if s.o.Versions {
		args = append(args, "--versioning-dir", s.versions())
	}
	cmd := exec.Command(s.o.Binary, append(args, s.objects())...)
	cmd.Env = append(os.Environ(), "ROOT_ACCESS_KEY_ID="+AccessKey, "ROOT_SECRET_ACCESS_KEY="+SecretKey)
	process, err := child.Start(cmd, child.Options{Log: s.LogPath()})
	if err != nil {
		return fmt.Errorf("s3: %w (make peers builds it)", err)
	}
	s.process = process
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	if err := process.Await(ctx, "the server's answer", s.healthy); err != nil {
		process.Kill()
		return fmt.Errorf("s3: %w", err)
	}
	return nil
}

// LogPath returns the file that holds the server's output.
func (s *Server) LogPath() string { return filepath.Join(s.o.Dir, "server.log") }

func (s *Server) healthy(ctx context.Context) error {
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL()+"/healthy", nil)
	if err != nil {
		return await.GiveUp(err)
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return nil
}

// URL returns the server's endpoint.
func (s *Server) URL() string {
	if s.o.CertFile != "" {
		return "https://" + s.address
	}
	return "http://" + s.address
}

// Client returns a client for the root account.
func (s *Server) Client() (*minio.Client, error) {
	return minio.New(s.address, &minio.Options{
		Creds: credentials.NewStaticV4(AccessKey, SecretKey, ""), Region: Region, Secure: s.o.CertFile != "",
		Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
	})
}

// MakeBucket makes a bucket.
func (s *Server) MakeBucket(ctx context.Context, name string) error {
	c, err := s.Client()
	if err != nil {
		return err
	}
	return c.MakeBucket(ctx, name, minio.MakeBucketOptions{Region: Region})
}

// MakeLockedBucket makes a bucket in which Object Lock protects every object for a day.
func (s *Server) MakeLockedBucket(ctx context.Context, name string) error {
	c, err := s.Client()
	if err != nil {
		return err
	}
	if err := c.MakeBucket(ctx, name, minio.MakeBucketOptions{Region: Region, ObjectLocking: true}); err != nil {
		return err
	}
	mode, days, unit := minio.Compliance, uint(1), minio.Days
	return c.SetBucketObjectLockConfig(ctx, name, &mode, &days, &unit)
}

// Environ returns the root account's credentials as environment variables.
func Environ() []string {
	return []string{"AWS_ACCESS_KEY_ID=" + AccessKey, "AWS_SECRET_ACCESS_KEY=" + SecretKey}
}

// proxy passes requests to a server without TLS. It keeps the Host header, because the signature covers it.
func (s *Server) proxy() http.Handler {
	return &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "http", s.address },
		// If the server is down, the client gets no answer. This panic tells net/http to close the connection.
		ErrorHandler: func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) },
	}
}

// Kill ends the server at once.
func (s *Server) Kill() error {
	s.process.Kill()
	return nil
}
