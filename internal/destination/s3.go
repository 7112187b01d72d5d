package destination

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/encrypt"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// S3Options holds the location of a bucket and the credentials for it.
type S3Options struct {
	// Bucket is the name of an existing bucket.
	Bucket string
	// Prefix is an optional folder in the bucket.
	Prefix string
	// Endpoint is the S3 server's URL. The default is Amazon's.
	Endpoint string
	// Addressing says where a URL has the bucket's name: "virtual" for the host, or "path". With "auto" or "", the endpoint decides.
	Addressing string
	// Region is the bucket's region. The default is the region that the server reports.
	Region string
	// Credentials signs the requests.
	Credentials CredentialSource
	// CAFile holds CAs to trust in addition to the system's CAs. The file is reread for every request.
	CAFile string
	// SSE asks the S3 server to encrypt each upload: "AES256" or "aws:kms". If it is empty, the bucket's default applies.
	// SSEKMSKeyID optionally names the key for "aws:kms".
	SSE, SSEKMSKeyID string
	// Machine replaces the system's network and wall clock. Only tests set it.
	Machine machine.Machine
}

// S3Client is a bucket of backups.
type S3Client struct {
	o        S3Options
	endpoint *url.URL
	lookup   minio.BucketLookupType
	keys     keyring
	// answered is set once a request has succeeded.
	answered atomic.Bool
	// transport is called for every request, because the trusted CAs may have changed.
	transport func() (http.RoundTripper, error)
	sse       encrypt.ServerSide // nil if uploads ask for no encryption
	running   calls
	// cached is the client, or nil.
	cached atomic.Pointer[regionalClient]
	// learnedRegion is the string that the bucket has last named as its region.
	learnedRegion atomic.Value

	mu         sync.Mutex
	failedPuts map[string]bool // keys whose upload by this process failed; their parts may still be in the bucket
}

// OpenS3 checks the options and reads the files that they name. It sends no request.
//
// The bucket name must have 3 to 63 letters, digits or characters from ".-_:". This is the minio client's basic rule.
// OpenS3 adds no stricter rule, because S3 servers differ in the names that they allow.
func OpenS3(o S3Options) (*S3Client, error) {
	if o.Credentials.Get == nil {
		return nil, ErrNoCredentials
	}
	if err := s3utils.CheckValidBucketName(o.Bucket); err != nil {
		return nil, fmt.Errorf("backup: bucket %q: %w", o.Bucket, err)
	}
	if o.Prefix = strings.Trim(o.Prefix, "/"); o.Prefix != "" {
		o.Prefix += "/"
	}
	s := &S3Client{o: o, running: make(calls, maxCalls), failedPuts: map[string]bool{}}
	err := s.chooseEndpoint()
	if err != nil {
		return nil, err
	}
	s.transport = (&trust{file: o.CAFile, secure: s.endpoint.Scheme == "https", network: o.Machine.Network}).transport
	s.keys.from, s.keys.running = o.Credentials, make(calls, maxCalls)
	if s.sse, err = serverSide(o); err != nil {
		return nil, err
	}
	_, err = s.client()
	return s, err
}

// serverSide returns the encryption that uploads ask for, or nil.
func serverSide(o S3Options) (encrypt.ServerSide, error) {
	switch {
	case o.SSE == "aws:kms":
		return encrypt.NewSSEKMS(o.SSEKMSKeyID, nil)
	case o.SSEKMSKeyID != "":
		return nil, errors.New("backup: a key of KMS needs the encryption aws:kms")
	case o.SSE == "AES256":
		return encrypt.NewSSE(), nil
	case o.SSE != "":
		return nil, fmt.Errorf("backup: the bucket's encryption must be AES256 or aws:kms: %q", o.SSE)
	}
	return nil, nil
}

// putOptions returns the options that all uploads share.
func (s *S3Client) putOptions() minio.PutObjectOptions {
	return minio.PutObjectOptions{ContentType: "application/octet-stream", ServerSideEncryption: s.sse}
}

// String implements Target.
func (s *S3Client) String() string { return "s3://" + s.o.Bucket + "/" + s.o.Prefix }

// finish takes the result of a call. It adds the target's name to any error.
func (s *S3Client) finish(err error) error {
	if s.forgetAfter(err); err != nil {
		return fmt.Errorf("%s: %w", s, err)
	}
	return nil
}

// Put implements Target. A large backup is uploaded in parts, and only one part is in memory at a time.
// The backup becomes visible when all parts are stored.
func (s *S3Client) Put(ctx context.Context, b Snapshot, r io.Reader) error {
	key := s.o.Prefix + b.Name()
	o := s.putOptions()
	o.SendContentMd5 = s.takesMD5()
	if s.region() == "" && !s.answered.Load() {
		// r can be read only once, so another request must find the region. The upload reports all other failures.
		_, _ = s.send(func(c *minio.Client) error {
			_, err := c.BucketExists(ctx, s.o.Bucket)
			return err
		})
	}
	_, err := s.send(func(c *minio.Client) error {
		_, err := c.PutObject(ctx, s.o.Bucket, key, r, b.Size, o)
		return err
	})
	if err != nil {
		// Remember the key for Sweep. minio tries to remove the uploaded parts itself, but that fails if the S3 server hangs.
		s.mu.Lock()
		s.failedPuts[key] = true
		s.mu.Unlock()
	}
	return s.finish(err)
}

// takesMD5 reports whether uploads carry the header Content-MD5. They usually do, because Object Lock requires a checksum and older
// S3 servers accept only MD5. There are two exceptions:
//   - Google does not need the header, and minio would buffer the whole backup to compute it.
//   - Amazon's directory buckets do not support the header, and have no Object Lock.
func (s *S3Client) takesMD5() bool {
	return !s3utils.IsGoogleEndpoint(*s.endpoint) && !s3utils.IsS3ExpressBucket(s.o.Bucket)
}

// Remove implements Target. In a versioned bucket Remove only adds a delete marker, and the data stay until a lifecycle rule removes
// them. At Amazon, buckets with Object Lock are always versioned.
func (s *S3Client) Remove(ctx context.Context, name string) error {
	return s.finish(s.inRegion(func(c *minio.Client) error { return s.remove(ctx, c, name) }))
}

func (s *S3Client) remove(ctx context.Context, c *minio.Client, name string) error {
	err := c.RemoveObject(ctx, s.o.Bucket, s.o.Prefix+name, minio.RemoveObjectOptions{})
	switch {
	case minio.ToErrorResponse(err).Code == minio.NoSuchKey: // only Google returns an error if the object is already gone
		return nil
	case refusedByLock(err):
		return fmt.Errorf("%w: %w", ErrLocked, err)
	}
	return err
}

// refusedByLock reports whether a lock or a retention period prevented a removal. S3 servers have no common error code for this,
// so the function matches their messages: "protected by object lock" (Amazon, versitygw, Ceph), "WORM protected" (MinIO),
// "subject to bucket's retention policy" and "under active … hold" (Google).
func refusedByLock(err error) bool {
	refusal := minio.ToErrorResponse(err)
	text := strings.ToLower(refusal.Code + " " + refusal.Message)
	words := []string{"object lock", "objectlock", "worm", "retention", " hold"}
	return slices.ContainsFunc(words, func(word string) bool { return strings.Contains(text, word) })
}

// orphaned is the age at which another process's incomplete upload counts as abandoned.
const orphaned = 24 * time.Hour

// Sweep implements Target. It removes incomplete uploads, which do not appear in the list of objects but still cost money.
func (s *S3Client) Sweep(ctx context.Context, cluster uint64) error {
	return s.sweep(ctx, cluster, orphaned)
}

func (s *S3Client) sweep(ctx context.Context, cluster uint64, age time.Duration) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.mu.Lock()
	failedPuts := maps.Clone(s.failedPuts)
	s.mu.Unlock()
	abandoned := s.o.Machine.Now().Add(-age)
	sweep := func(c *minio.Client, prefix string) error {
		var errs []error
		for u := range c.ListIncompleteUploads(ctx, s.o.Bucket, s.o.Prefix+prefix, false) {
			if minio.ToErrorResponse(u.Err).Code == minio.NotImplemented {
				break // this S3 server cannot list incomplete uploads
			}
			if u.Err != nil {
				return errors.Join(append(errs, u.Err)...)
			}
			b, ok := ParseSnapshotName(strings.TrimPrefix(u.Key, s.o.Prefix))
			// A recent upload of another process may still be running.
			ended := failedPuts[u.Key] || u.Initiated.Before(abandoned)
			if ok && b.Cluster == cluster && ended {
				errs = append(errs, c.RemoveIncompleteUpload(ctx, s.o.Bucket, u.Key))
			}
		}
		err := errors.Join(errs...)
		if err == nil {
			s.mu.Lock()
			maps.DeleteFunc(s.failedPuts, func(key string, _ bool) bool { return failedPuts[key] })
			s.mu.Unlock()
		}
		return err
	}
	return s.finish(s.inRegion(func(c *minio.Client) error {
		return s.withPrefix(clusterPrefix(cluster)+"-", func(prefix string) error { return sweep(c, prefix) })
	}))
}

// PutObject stores data under a name, which may have slashes. It sends one request, with the checksum that Object Lock demands.
func (s *S3Client) PutObject(ctx context.Context, name string, data []byte) error {
	_, err := request(ctx, attempts{s: s, sent: len(data)}, func(ctx context.Context, c minio.Core) (minio.UploadInfo, error) {
		if err := checkName(name); err != nil {
			return minio.UploadInfo{}, err
		}
		return c.PutObject(ctx, s.o.Bucket, s.o.Prefix+name, bytes.NewReader(data), int64(len(data)), s.contentMD5(data), "", s.putOptions())
	})
	return objectError("write", s, name, err)
}

func (s *S3Client) contentMD5(data []byte) string {
	if s3utils.IsS3ExpressBucket(s.o.Bucket) { // see takesMD5
		return ""
	}
	sum := md5.Sum(data)
	return base64.StdEncoding.EncodeToString(sum[:])
}

// RemoveObject removes an object. It returns ErrLocked if a lock protects the object. A missing object is not an error.
// In a versioned bucket the data stay, as after Remove.
func (s *S3Client) RemoveObject(ctx context.Context, name string) error {
	_, err := request(ctx, attempts{s: s}, func(ctx context.Context, c minio.Core) (any, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		return nil, s.remove(ctx, c.Client, name)
	})
	return objectError("remove", s, name, err)
}

// The code below has the objects that are created only once. Their callers decide by whether an object exists, so only the bucket's own
// answer may say so.

// conflictTries limits the attempts of a creation that collides with another one.
const conflictTries = 6

var conflictBackoff = wait.Backoff{First: 20 * time.Millisecond, Max: 200 * time.Millisecond}

// CreateObject implements Target. It repeats no request whose outcome is unknown, so nothing is still on its way after a success.
// It returns errors.ErrUnsupported if the server refuses the condition. Some servers ignore it, so the caller must test the server.
func (s *S3Client) CreateObject(ctx context.Context, name string, data []byte) error {
	if err := checkName(name); err != nil {
		return objectError("create", s, name, err)
	}
	o := s.putOptions()
	o.SetMatchETagExcept("*")
	for try := 1; ; try++ {
		_, err := attempt(ctx, &attempts{s: s, sent: len(data)}, func(ctx context.Context, c minio.Core) (minio.UploadInfo, error) {
			once := DelayedBody(ctx, bytes.NewBuffer(data)) // minio repeats a request only if its body can seek
			return c.PutObject(ctx, s.o.Bucket, s.o.Prefix+name, once, int64(len(data)), s.contentMD5(data), "", o)
		})
		if minio.ToErrorResponse(err).StatusCode != http.StatusPreconditionFailed {
			s.forgetAfter(err)
		}
		switch refusal, _ := errors.AsType[minio.ErrorResponse](err); {
		case refusal.StatusCode == http.StatusConflict && try < conflictTries && wait.Sleep(ctx, conflictBackoff.Pause(try)):
			continue
		case refusal.StatusCode == http.StatusPreconditionFailed:
			err = fs.ErrExist
		case refusal.StatusCode == http.StatusNotImplemented, refusal.Code == minio.NotImplemented:
			err = fmt.Errorf("%w: the server refuses a conditional write: %w", errors.ErrUnsupported, err)
		default:
			err = hideMissingFile(Cause(ctx, err))
		}
		return objectError("create", s, name, err)
	}
}

// ReadSmallObject implements Target. It sends one request, and believes only the bucket's own answer that the object is missing.
func (s *S3Client) ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error) {
	data, err := request(ctx, attempts{s: s}, func(ctx context.Context, c minio.Core) ([]byte, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		body, _, _, err := c.GetObject(ctx, s.o.Bucket, s.o.Prefix+name, minio.GetObjectOptions{})
		if err != nil {
			return nil, explainRead(err)
		}
		defer body.Close()
		data, err := io.ReadAll(io.LimitReader(body, limit+1))
		switch {
		case err != nil:
			return nil, fmt.Errorf("%w: %w", errCut, err)
		case int64(len(data)) > limit:
			return nil, fmt.Errorf("the object has more than %d bytes", limit)
		}
		return data, nil
	})
	return data, objectError("read", s, name, hideMissingFile(err))
}

func explainRead(err error) error {
	switch refusal := minio.ToErrorResponse(err); {
	case refusal.Code == minio.NoSuchKey && refusal.XMLName.Local == "": // minio gives this code to any 404, even a proxy's
		return errors.New("the response is 404 Not Found, but not from a bucket: check --backup-s3-endpoint")
	case refusal.Code == minio.NoSuchKey:
		return noSuchKey{}
	case refusal.Code == minio.AccessDenied:
		return fmt.Errorf("%w (allow s3:GetObject, and also s3:ListBucket: without it the bucket does not say that a key is missing)", err)
	}
	return err
}

// hideMissingFile keeps a missing file of credentials or authorities from looking like a missing object.
func hideMissingFile(err error) error {
	if errors.Is(err, fs.ErrNotExist) && !errors.Is(err, noSuchKey{}) {
		return errors.New(err.Error())
	}
	return err
}
