INSERT INTO products VALUES (1, 'Café crème');
