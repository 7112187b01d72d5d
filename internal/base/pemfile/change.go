package pemfile

// ChangeError says why a server does not use TLS files that have changed.
type ChangeError struct {
	Err error
	// Unused has the paths whose content differs from what the server uses. It is not empty. The other files are not at fault.
	Unused []string
	// CertFile and CAFile are the server's paths for its certificate and its trusted CAs. They may be "".
	CertFile, CAFile string
}

func (e *ChangeError) Error() string { return e.Err.Error() }

func (e *ChangeError) Unwrap() error { return e.Err }
