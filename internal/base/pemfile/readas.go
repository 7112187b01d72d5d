package pemfile

// ReadAs is like Read, but errors about the content call the file name. It is for a path such as /proc/self/fd/9.
func ReadAs(path, name string) (*File, error) {
	f, err := Read(path)
	if err != nil {
		return nil, err
	}
	f.path = name
	return f, nil
}
