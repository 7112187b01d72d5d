// Package pemfile reads certificates, keys and revocation lists.
//
// It tolerates text around PEM blocks, any line ending, indentation, a byte-order mark and UTF-16. It also accepts unrelated blocks,
// OpenSSL's TRUSTED CERTIFICATE blocks, and files that were concatenated without a newline between them.
// It refuses a file that is readable only in part. The error for an unusable file says what the file contains and how to convert the file.
// Errors and logs never contain key material.
//
// A File is read once, so its content cannot change between check and use. The package has no state.
package pemfile
