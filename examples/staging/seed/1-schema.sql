CREATE TABLE products (id INT PRIMARY KEY, name VARCHAR(100) NOT NULL);
CREATE TABLE orders (
  id CHAR(36) PRIMARY KEY,
  product_id INT NOT NULL,
  FOREIGN KEY (product_id) REFERENCES products (id)
);
