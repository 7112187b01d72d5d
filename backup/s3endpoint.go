package backup

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

const amazon = "https://s3.amazonaws.com"

// ParseEndpoint parses S3Options.Endpoint. The default scheme is https.
func ParseEndpoint(text string) (*url.URL, error) {
	text = cmp.Or(text, amazon)
	if !strings.Contains(text, "://") {
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || u.User != nil || strings.Trim(u.Path, "/") != "" || u.Scheme != "http" && u.Scheme != "https" {
		return nil, errors.New("backup: the bucket's endpoint must be a URL such as https://host:port")
	}
	// Convert the host to lower case. Otherwise minio does not recognize the endpoints of Amazon and Google.
	return &url.URL{Scheme: u.Scheme, Host: strings.ToLower(u.Host)}, nil
}

// chooseEndpoint sets s.endpoint and s.lookup from the options.
func (s *S3) chooseEndpoint() (err error) {
	o := &s.o
	if s.endpoint, err = ParseEndpoint(o.Endpoint); err != nil {
		return err
	}
	if s3utils.IsS3ExpressBucket(o.Bucket) && s3utils.IsAmazonEndpoint(*s.endpoint) {
		if o.Region = cmp.Or(s3utils.GetRegionFromURL(*s.endpoint), o.Region); o.Region == "" {
			return errors.New("backup: a directory bucket needs --backup-s3-region")
		}
		// minio signs rightly only with this host. It sends the requests to the bucket's zone.
		s.endpoint.Host = "s3express-control." + o.Region + ".amazonaws.com"
	}
	fitsHost := s3utils.CheckValidBucketNameStrict(o.Bucket) == nil
	switch strings.ToLower(o.Addressing) {
	case "", "auto":
		if !fitsHost {
			s.lookup = minio.BucketLookupPath
		}
	case "path":
		s.lookup = minio.BucketLookupPath
	case "virtual":
		if !fitsHost || net.ParseIP(s.endpoint.Hostname()) != nil {
			return fmt.Errorf("backup: --backup-s3-addressing=virtual needs a host name, and %s.%s is none", o.Bucket, s.endpoint.Hostname())
		}
		s.lookup = minio.BucketLookupDNS
	default:
		return fmt.Errorf("backup: --backup-s3-addressing must be auto, path or virtual: %q", o.Addressing)
	}
	return nil
}

// newClient returns a client that keeps to a given endpoint. minio would replace each of Amazon's by a dualstack one, which a private
// endpoint may not serve. Only Amazon's global name still leads to the bucket's region.
func (s *S3) newClient(region string) (*minio.Client, error) {
	c, err := minio.New(s.endpoint.Host, &minio.Options{
		Creds: credentials.New(&s.keys), Secure: s.endpoint.Scheme == "https", Transport: transport{s}, Region: region,
		MaxRetries: tries, BucketLookup: s.lookup,
	})
	if err != nil || s.o.Endpoint == "" {
		return c, err
	}
	c.SetS3EnableDualstack(strings.Contains(strings.ToLower(s.o.Endpoint), "dualstack"))
	if s3utils.GetRegionFromURL(*s.endpoint) != "" && !s3utils.IsS3ExpressBucket(s.o.Bucket) && !strings.Contains(s.o.Bucket, ".") {
		c.SetS3TransferAccelerate(s.endpoint.Host) // it only fixes the host. minio refuses it for a name with a dot
	}
	return c, nil
}
